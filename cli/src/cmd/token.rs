//! `efc token`: certificates for processes on other hosts, without copying files there.

use crate::context::Context;
use crate::pki::{Datasets, life};
use clap::Subcommand;
use efc_common::{Error, Kind, Result};
use efc_trust::authority::{Certificate, NewKey};
use efc_trust::{Role, Trust};
use serde::Serialize;
use std::path::{Path, PathBuf};
use std::time::Duration;

const CREATE_EXAMPLE: &str = "\
Example: efc token create --role worker --for 1h --master m1:7480 --pki admin

The masters need their authority for this (`efc master --authority DIR`). Whoever has the token can get certificates of its role
until it expires, so send it on a safe way.";

const USE_EXAMPLE: &str = "\
Example:
  export EFC_TOKEN=efc1:...
  efc token use w3 --to /etc/efc/pki --master m1:7480
  efc worker --pki /etc/efc/pki --master m1:7480 --listen 0.0.0.0:7100";

const RENEW_EXAMPLE: &str = "\
Example: efc token renew /etc/efc/pki/worker --master m1:7480

Run it from time to time, for example once a month by a timer. Processes notice that the files have changed. The masters need
their authority for this (`efc master --authority DIR`).";

/// `efc token`.
#[derive(Debug, Subcommand)]
pub(crate) enum TokenCommand {
    /// Make a token, with which others get a certificate or sign in to the dashboard
    #[command(after_help = CREATE_EXAMPLE)]
    Create {
        /// What they may do
        #[arg(long, value_enum)]
        role: Role,
        #[command(flatten)]
        datasets: Datasets,
        /// What the dashboard and its events call whoever signs in with the token
        #[arg(long, default_value = "token")]
        name: String,
        /// How long the token can be used
        #[arg(long = "for", value_name = "TIME", default_value = "1h", value_parser = life)]
        life: Duration,
    },
    /// Get a certificate with a token
    #[command(after_help = USE_EXAMPLE)]
    Use {
        /// What logs call the holder, such as the name of this host
        name: String,
        /// The token. Others can see it on a command line, so rather set the variable
        #[arg(long, env = "EFC_TOKEN", hide_env_values = true)]
        token: String,
        /// Where ca.crt, tls.crt and tls.key are written
        #[arg(long, value_name = "DIR")]
        to: PathBuf,
        /// How long the certificate is valid
        #[arg(long = "for", value_name = "TIME", default_value = "365d", value_parser = life)]
        life: Duration,
    },
    /// Replace a certificate that is still valid by one like it
    #[command(after_help = RENEW_EXAMPLE)]
    Renew {
        /// The directory with ca.crt, tls.crt and tls.key
        directory: PathBuf,
        /// How long the new one is valid
        #[arg(long = "for", value_name = "TIME", default_value = "365d", value_parser = life)]
        life: Duration,
    },
}

/// JSON of `efc token create`.
#[derive(Debug, Serialize)]
struct Token {
    role: &'static str,
    token: String,
}

pub(crate) async fn run(context: &Context, command: TokenCommand) -> Result<()> {
    match command {
        TokenCommand::Create { role, datasets, name, life } => {
            let key = NewKey::new()?;
            let made =
                context.master()?.certify(Some((role, datasets.permissions())), &name, life, key.public()).await?;
            let token = key.with(made.0, made.1).token();
            context.print(&Token { role: role.name(), token }, |t| t.token.clone())
        }
        TokenCommand::Use { name, token, to, life } => {
            // It is a certificate itself, so it serves until the masters have made the other one.
            Certificate::of_token(&token)?.write(&to)?;
            ask_for_new(context, &to, &name, life).await?.write(&to)?;
            println!("{} has a certificate for {name}. Give it with --pki.", to.display());
            Ok(())
        }
        TokenCommand::Renew { directory, life } => {
            let own = Trust::load(&directory)?.own().map(|own| own.name.clone()).unwrap_or_default();
            let new = ask_for_new(context, &directory, &own, life).await?;
            let before = Certificate::read(&directory)?;
            if !before.believes(&new.authority) {
                let text = "the masters have another authority than this certificate believes, so nobody would believe \
                            the new one: give them the present authority, and start them again";
                return Err(Error::new(Kind::Invalid, text).with("directory", directory.display()));
            }
            // Whom the holder believes is not for a timer to change.
            Certificate { authority: before.authority, ..new }.write(&directory)?;
            println!("{} has a new certificate for {own}.", directory.display());
            Ok(())
        }
    }
}

/// Has the masters make a certificate like the one in `dir`.
async fn ask_for_new(context: &Context, dir: &Path, name: &str, life: Duration) -> Result<Certificate> {
    let key = NewKey::new()?;
    let (authority, certificate) = context.master_with(dir)?.certify(None, name, life, key.public()).await?;
    Ok(key.with(authority, certificate))
}
