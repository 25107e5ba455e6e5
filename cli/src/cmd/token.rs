//! `efc token`: lets processes on other hosts fetch certificates from the masters, so that no files
//! have to be copied.
//!
//! A join token is a short-lived certificate and its key, encoded as text.

use crate::context::Context;
use crate::pki::{Datasets, parse_validity};
use clap::Subcommand;
use efc_common::{Error, Kind, Result};
use efc_trust::authority::{Certificate, NewKey};
use efc_trust::{Role, Trust};
use rustix::fs::{Access, MemfdFlags, memfd_create};
use serde::Serialize;
use std::fs::File;
use std::io::Write;
use std::os::fd::AsRawFd;
use std::path::{Path, PathBuf};
use std::time::Duration;

const CREATE_EXAMPLE: &str = "\
Example: efc token create --role worker --name w3 --for 1h --master m1:7480 --pki admin

The masters must run with `efc master --authority DIR`. Anyone who has the token can exchange it for one
certificate with its role until it expires, so send it over a secure channel.";

const USE_EXAMPLE: &str = "\
Example:
  export EFC_TOKEN=efc1:...
  efc token use w3 --to /etc/efc/pki --master m1:7480
  efc worker --pki /etc/efc/pki --master m1:7480 --listen 0.0.0.0:7100";

const RENEW_EXAMPLE: &str = "\
Example: efc token renew /etc/efc/pki/worker --master m1:7480

Run this regularly, for example from a monthly timer. Running processes reload the files when they
change. The masters must run with `efc master --authority DIR`.";

/// The subcommands of `efc token`.
#[derive(Debug, Subcommand)]
pub(crate) enum TokenCommand {
    /// Create a token for fetching a certificate or signing in to the dashboard
    #[command(after_help = CREATE_EXAMPLE)]
    Create {
        /// The role, which decides what the token's users may do
        #[arg(long, value_enum)]
        role: Role,
        #[command(flatten)]
        datasets: Datasets,
        /// The only name that the token is valid for [default: any name that is not in use]
        #[arg(long)]
        name: Option<String>,
        /// How long the token can be used. For admin, read-only and tenant, all access ends with it
        #[arg(long = "for", value_name = "TIME", default_value = "1h", value_parser = parse_validity)]
        validity: Duration,
    },
    /// Exchange a token for a certificate; this works once
    #[command(after_help = USE_EXAMPLE)]
    Use {
        /// The holder's name, such as the name of this host; for a worker, its id
        name: String,
        /// The token. Prefer the environment variable, because other users can see command lines
        #[arg(long, env = "EFC_TOKEN", hide_env_values = true)]
        token: String,
        /// The directory for ca.crt, tls.crt and tls.key
        #[arg(long, value_name = "DIR")]
        to: PathBuf,
        /// How long the certificate is valid
        #[arg(long = "for", value_name = "TIME", default_value = "365d", value_parser = parse_validity)]
        validity: Duration,
    },
    /// Renew a certificate before it expires
    #[command(after_help = RENEW_EXAMPLE)]
    Renew {
        /// The directory with ca.crt, tls.crt and tls.key
        directory: PathBuf,
        /// How long the new certificate is valid. One for less than a year cannot be extended
        #[arg(long = "for", value_name = "TIME", default_value = "365d", value_parser = parse_validity)]
        validity: Duration,
    },
}

/// By how much a master's clock may be behind ours.
const CLOCKS_DIFFER_SECS: u64 = 300;

/// The JSON output of `efc token create`.
#[derive(Debug, Serialize)]
struct Token {
    role: &'static str,
    token: String,
}

/// The JSON output of `efc token use` and `efc token renew`.
#[derive(Debug, Serialize)]
struct WrittenCertificate {
    name: String,
    directory: PathBuf,
}

pub(crate) async fn run(context: &Context, command: TokenCommand) -> Result<()> {
    match command {
        TokenCommand::Create { role, datasets, name, validity } => {
            let key = NewKey::new()?;
            let name = name.unwrap_or_default();
            let issued =
                context.master()?.certify(Some((role, datasets.permissions())), &name, validity, key.public()).await?;
            let token = key.into_certificate(issued.0, issued.1).token();
            context.print(&Token { role: role.name(), token }, |t| t.token.clone())
        }
        TokenCommand::Use { name, token, to, validity } => {
            // The token is itself a certificate, which authenticates the request and must be loaded
            // from a path. Use a memfd, because writing the token to the directory `to` would
            // replace the certificate that is there.
            let mut file = File::from(memfd_create("efc-token", MemfdFlags::CLOEXEC).map_err(std::io::Error::from)?);
            file.write_all(Certificate::from_token(&token)?.text().as_bytes())?;
            let path = PathBuf::from(format!("/proc/self/fd/{}", file.as_raw_fd()));
            // The request spends the token, so find out first whether the result can be stored.
            fs_err::create_dir_all(&to)
                .and_then(|()| Ok(rustix::fs::access(&to, Access::WRITE_OK)?))
                .map_err(|e| Error::from(e).with("directory", to.display()))?;
            request_certificate(context, &path, &name, validity).await?.write(&to)?;
            context.print(&WrittenCertificate { name, directory: to }, |c| {
                format!("{} now contains a certificate for {}. Pass it with --pki.", c.directory.display(), c.name)
            })
        }
        TokenCommand::Renew { directory, validity } => {
            let own = Trust::load(&directory)?.own().map(|own| own.name.clone()).unwrap_or_default();
            let new = request_certificate(context, &directory, &own, validity).await?;
            let before = Certificate::read(&directory)?;
            if !before.trusts(&new.authority) {
                let text = "the masters sign with an authority that this directory does not trust, so the new \
                    certificate would be rejected; restart them with the current authority";
                return Err(Error::new(Kind::Invalid, text).with("directory", directory.display()));
            }
            // Keep the trusted authorities. Renewal runs unattended, so it must not change them.
            Certificate { authority: before.authority, ..new }.write(&directory)?;
            let ends = Trust::load(&directory)?.without_expiry_warning().own().map_or(0, |own| own.issuance.expires);
            if ends + CLOCKS_DIFFER_SECS < efc_common::units::now_us() / 1_000_000 + validity.as_secs() {
                let text = "the certificate has a new key, but ends as before, because it was issued for less than \
                    a year; ask an administrator for a new one";
                return Err(Error::new(Kind::PermissionDenied, text).with("directory", directory.display()));
            }
            context.print(&WrittenCertificate { name: own, directory }, |c| {
                format!("{} now contains a new certificate for {}.", c.directory.display(), c.name)
            })
        }
    }
}

/// Requests a new certificate with the same role and permissions as the one at `pki`.
/// That path is a certificate directory, or a single file with the same contents.
async fn request_certificate(context: &Context, pki: &Path, name: &str, validity: Duration) -> Result<Certificate> {
    let key = NewKey::new()?;
    let (authority, certificate) = context.master_with(pki)?.certify(None, name, validity, key.public()).await?;
    Ok(key.into_certificate(authority, certificate))
}
