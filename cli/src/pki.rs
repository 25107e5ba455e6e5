//! `efc pki`: creates a certificate authority for a cluster, and issues and revokes certificates.

use crate::context::Context;
use clap::Subcommand;
use clap::builder::NonEmptyStringValueParser;
use efc_common::cli::print_line;
use efc_common::units::parse_duration;
use efc_common::{Error, Kind, Result};
use efc_trust::Role;
use efc_trust::authority::{Authority, Subject};
use efc_trust::role::Permission;
use serde::Serialize;
use std::path::PathBuf;
use std::time::Duration;

const INIT_EXAMPLE: &str = "\
Example: efc pki init /etc/efc/authority

Anyone who can read ca.key in this directory can impersonate any member of the cluster, so keep it
on one secure machine. `efc pki issue` needs the directory. Masters need it only to accept join
tokens, and workers and mounts never do.";

const ISSUE_EXAMPLE: &str = "\
Examples:
  efc pki issue master m1 --authority /etc/efc/authority --to m1
  efc pki issue client laptop --authority /etc/efc/authority --to laptop --for 30d
  efc pki issue tenant team-a --read imagenet --write models --authority /etc/efc/authority --to team-a

Copy the directory to the machine that runs the process. Pass it with --pki DIR or EFC_PKI=DIR, or
with `-o pki=DIR` for a mount. Reissue the certificate before it expires. Running processes reload
the files when they change.

You can also use any other certificate tool. The DNS name ROLE.efc.internal sets the role.";

const REVOKE_EXAMPLE: &str = "\
Examples:
  efc pki revoke n3 --master m1:7480 --pki admin
  efc pki revoke team-a --role tenant --master m1:7480 --pki admin

This revokes every certificate and join token issued for the name so far, with all their renewals.
The cluster closes their connections within ten seconds. Certificates that you issue later are valid.";

/// The subcommands of `efc pki`.
#[derive(Debug, Subcommand)]
pub(crate) enum PkiCommand {
    /// Create a certificate authority
    #[command(after_help = INIT_EXAMPLE)]
    Init {
        /// A new directory for the authority's files
        directory: PathBuf,
    },
    /// Issue a certificate for a process or a person
    #[command(after_help = ISSUE_EXAMPLE)]
    Issue {
        /// The role, which decides what the holder may do
        #[arg(value_enum)]
        role: Role,
        #[command(flatten)]
        holder: Holder,
        #[command(flatten)]
        datasets: Datasets,
        /// The directory created by `efc pki init`
        #[arg(long, value_name = "DIR")]
        authority: PathBuf,
        /// The directory for ca.crt, tls.crt and tls.key; existing files are replaced
        #[arg(long, value_name = "DIR")]
        to: PathBuf,
        /// How long the certificate is valid
        #[arg(long = "for", value_name = "TIME", default_value = "365d", value_parser = parse_validity)]
        validity: Duration,
    },
    /// Revoke the certificates of a host or a person in the whole cluster
    #[command(after_help = REVOKE_EXAMPLE)]
    Revoke {
        #[command(flatten)]
        holder: Holder,
        /// Only revoke the certificates with this role; may be repeated [default: all roles]
        #[arg(long = "role", value_enum, value_name = "ROLE")]
        roles: Vec<Role>,
        #[command(flatten)]
        context: Context,
    },
}

/// The holder of a certificate.
#[derive(Debug, clap::Args)]
#[group(required = true, multiple = false)]
pub(crate) struct Holder {
    /// The holder's name, such as its host name; for a worker, its id
    #[arg(value_parser = NonEmptyStringValueParser::new())]
    name: Option<String>,
    /// No name, for pods that share one Secret; such a worker can take any other worker's id
    #[arg(long)]
    shared: bool,
}

impl Holder {
    /// Returns the name in the certificate, which is empty for a shared one.
    fn name(&self) -> &str {
        self.name.as_deref().unwrap_or_default()
    }

    fn label(&self) -> &str {
        if self.shared { "shared use" } else { self.name() }
    }
}

/// The JSON output of `efc pki revoke`.
#[derive(Debug, Serialize)]
struct Revoked<'a> {
    name: &'a str,
    roles: Vec<&'static str>,
}

/// The datasets that a tenant may mount.
#[derive(Debug, clap::Args)]
pub(crate) struct Datasets {
    /// A dataset that a tenant may read; may be repeated
    #[arg(long, value_name = "DATASET")]
    read: Vec<String>,
    /// A dataset that a tenant may read and write; may be repeated
    #[arg(long, value_name = "DATASET")]
    write: Vec<String>,
}

impl Datasets {
    pub(crate) fn permissions(self) -> Vec<Permission> {
        let some =
            |datasets: Vec<String>, write| datasets.into_iter().map(move |dataset| Permission { dataset, write });
        some(self.read, false).chain(some(self.write, true)).collect()
    }
}

/// Parses the validity period of a certificate.
pub(crate) fn parse_validity(text: &str) -> std::result::Result<Duration, String> {
    match parse_duration(text) {
        Ok(validity) if !validity.is_zero() => Ok(validity),
        Ok(_) => Err("must be greater than zero".into()),
        Err(e) => Err(e.to_string()),
    }
}

impl PkiCommand {
    /// Runs the command.
    ///
    /// # Errors
    /// Returns [`Kind::AlreadyExists`] if `init` finds an existing authority, and [`Kind::Invalid`]
    /// if `issue` finds none. Also fails if a file cannot be written, or the masters refuse.
    pub(crate) fn run(self) -> Result<()> {
        match self {
            PkiCommand::Init { directory } => {
                Authority::new()?.save(&directory).map_err(|e| match e.kind() {
                    Kind::AlreadyExists => {
                        let text = "an authority already exists; replacing it would lock out everyone who has \
                            one of its certificates, so choose another directory";
                        Error::new(e.kind(), text).caused_by(e)
                    }
                    _ => e,
                })?;
                print_line(format!(
                    "Created an authority in {}, valid for ten years. Next, issue certificates:",
                    directory.display()
                ))?;
                print_line(format!("  efc pki issue master m1 --authority {0} --to m1", directory.display()))?;
            }
            PkiCommand::Issue { role, holder, datasets, authority, to, validity } => {
                let subject = Subject { datasets: datasets.permissions(), ..Subject::new(role, holder.name()) };
                Authority::load(&authority)?.issue(&subject, validity)?.write(&to)?;
                let name = holder.label();
                print_line(format!(
                    "{} now contains a certificate for {name} with the role {role}. Pass it with --pki.",
                    to.display()
                ))?;
            }
            PkiCommand::Revoke { holder, roles, context } => {
                let roles = if roles.is_empty() { Role::ALL.into() } else { roles };
                let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build()?;
                runtime.block_on(async { context.master()?.revoke(&roles, holder.name()).await })?;
                let revoked = Revoked { name: holder.name(), roles: roles.into_iter().map(Role::name).collect() };
                context.print(&revoked, |r| {
                    format!(
                        "All certificates issued so far for {} are revoked ({}). The masters keep no list of \
                         certificates, so check the spelling and case of the name against `efc workers` or `efc sessions`.",
                        holder.label(),
                        r.roles.join(", ")
                    )
                })?;
            }
        }
        Ok(())
    }
}
