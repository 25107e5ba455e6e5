//! `efc dashboard` and `efc top`, which show the masters' dashboard in a browser and in a terminal.

use crate::context::Context;
use crate::data_path::DataPath;
use crate::mounts;
use crate::table::TextTable;
use clap::Args;
use efc_client::master::MasterClient;
use efc_common::printable::printable;
use efc_common::units::{show_bytes, show_micros};
use efc_common::{Error, Kind, Result};
use efc_fuse::cli::path_of_mount;
use efc_master::dashboard::{ACTION_PATH, Column, Overview, STATUSES, WorkloadRow, Workloads};
use efc_proto::telemetry::PageRequest;
use efc_trust::Role;
use efc_trust::authority::Certificate;
use efc_trust::login::TICKET_VALIDITY;
use serde::Serialize;
use serde::de::DeserializeOwned;
use std::io::{IsTerminal, Write};
use std::net::SocketAddr;
use std::path::PathBuf;
use std::process::{Command, Stdio};
use std::time::Duration;

const ALERTS_SHOWN: usize = 5;

/// Arguments of `efc dashboard`.
#[derive(Debug, Args)]
#[command(after_help = "With --pki, the link signs you in for 12 hours with the role of that certificate. So it \
        does under sudo in a cluster without certificates. Do not share it.\n\nExamples:\n  efc dashboard /mnt\n  efc dashboard --master m1:7480 --pki admin")]
pub(crate) struct DashboardArgs {
    /// Show the cluster of this mount, instead of using --master
    #[arg(value_parser = path_of_mount())]
    mountpoint: Option<PathBuf>,
    /// The URL at which your browser reaches a master, for example through `kubectl port-forward`
    #[arg(long, value_name = "URL")]
    url: Option<String>,
}

/// Arguments of `efc top`.
#[derive(Debug, Args)]
#[command(after_help = "In a terminal it updates until you press Ctrl-C. Otherwise it prints once.\n\n\
Examples:\n  efc top /mnt\n  efc top --master m1:7480 --period 1h --filter team-a")]
pub(crate) struct TopArgs {
    /// Show the cluster of this mount, instead of using --master
    #[arg(value_parser = path_of_mount())]
    mountpoint: Option<PathBuf>,
    /// The period to show: 5m, 1h, 6h, 24h, 7d or 30d
    #[arg(long, default_value = "5m")]
    period: String,
    /// Sort by wait, waiting, read, write, metadata, lease, lock, stall, errors, hit_rate or
    /// written. To see the tiers, sort by fetched, page_cache, client, local_worker, remote_worker
    /// or origin
    #[arg(long, value_name = "COLUMN", default_value = "wait")]
    sort: String,
    /// Show only workloads whose pod, namespace, dataset, node or PV contains this text
    #[arg(long, value_name = "TEXT")]
    filter: Option<String>,
}

/// The JSON output of `efc top`.
#[derive(Serialize)]
struct Top {
    overview: Overview,
    workloads: Workloads,
}

/// Requests a dashboard page or action from the leader, and returns the response body.
pub(super) async fn request(master: &MasterClient, path: &str, fields: &[(&str, &str)]) -> Result<String> {
    let status = master.status().await?;
    let answered = status.masters.into_iter().find(|m| m.node == status.node);
    let answered = answered.ok_or_else(|| Error::new(Kind::Unavailable, "the masters have not formed a group yet"))?;
    let fields = fields.iter().chain(&[("format", "json")]).map(|(name, value)| (name.to_string(), value.to_string()));
    let page =
        PageRequest { path: path.into(), fields: fields.collect(), post: path == ACTION_PATH, ..Default::default() };
    let reply = master.page_at(&answered.addr, page).await?;
    let kind = STATUSES.iter().find(|(_, status)| *status == reply.status).map_or(Kind::Unavailable, |(kind, _)| *kind);
    if reply.status < 400 { Ok(reply.body) } else { Err(Error::new(kind, reply.body)) }
}

/// Fetches a dashboard page as JSON and parses it.
pub(super) async fn page<T: DeserializeOwned>(master: &MasterClient, path: &str, fields: &[(&str, &str)]) -> Result<T> {
    let body = request(master, path, fields).await?;
    serde_json::from_str(&body)
        .map_err(|e| Error::new(Kind::Corrupt, "the masters run an incompatible version").caused_by(e))
}

/// Returns a client for the masters of `mountpoint`, or for `--master` if no mount is given.
async fn masters_of(context: &Context, mountpoint: Option<&PathBuf>) -> Result<MasterClient> {
    let trust = context.trust.load()?;
    if let Some(own) = trust.own().filter(|own| !own.is_one_of(&[Role::Admin, Role::ReadOnly, Role::Master])) {
        let text =
            format!("the dashboard needs --pki with the role admin or read-only, but the certificate belongs to {own}");
        return Err(Error::new(Kind::PermissionDenied, text));
    }
    let Some(path) = mountpoint else { return context.master() };
    DataPath::parse_with(&mounts::table()?, path.as_ref())?.root.master(context).await
}

pub(crate) async fn open(context: &Context, args: DashboardArgs) -> Result<()> {
    let master = masters_of(context, args.mountpoint.as_ref()).await?;
    let pki = match &context.trust.pki {
        Some(dir) if master.trust().own().is_some() => Some(dir),
        _ => None,
    };
    let mut url = match args.url {
        Some(url) => url.trim_end_matches('/').to_string(),
        None => address(&master, pki.is_some()).await?,
    };
    if let Some(dir) = pki {
        url = format!("{url}/login#{}", Certificate::read(dir)?.ticket(TICKET_VALIDITY)?);
    } else if std::env::var_os("SUDO_UID").is_some() && !master.trust().is_insecure() {
        // The browser is not root's.
        url = format!("{url}/login#{}", master.status().await?.local_ticket);
    } else if context.is_interactive()
        && ["DISPLAY", "WAYLAND_DISPLAY"].iter().any(|name| std::env::var_os(name).is_some())
    {
        // Open the link only if it contains no sign-in ticket, because other users can read command
        // lines.
        let _ = Command::new("xdg-open").arg(&url).stdout(Stdio::null()).stderr(Stdio::null()).spawn();
    }
    context.print(&serde_json::json!({ "url": url }), |_| url.clone())
}

/// Returns the dashboard's URL. Remote access needs a certificate, so without one the URL is on
/// localhost.
async fn address(master: &MasterClient, has_certificate: bool) -> Result<String> {
    let status = master.status().await?;
    let malformed = |e| Error::new(Kind::Corrupt, "the master reports an invalid HTTP address").caused_by(e);
    let http: SocketAddr = status.http.parse().map_err(malformed)?;
    let own = status.masters.iter().find(|m| m.node == status.node).and_then(|m| m.addr.rsplit_once(':'));
    let host = own.map_or("localhost", |(host, _)| host);
    let port = http.port();
    if has_certificate && !http.ip().is_loopback() {
        return Ok(if http.ip().is_unspecified() {
            format!("https://{host}:{port}")
        } else {
            format!("https://{http}")
        });
    }
    if std::io::stderr().is_terminal() {
        let host = if host == "127.0.0.1" { efc_client::peers::host_name() } else { host.into() };
        eprintln!("From another machine, first run: ssh -L {port}:localhost:{port} {host}");
    }
    Ok(format!("http://localhost:{port}"))
}

pub(crate) async fn top(context: &Context, args: TopArgs) -> Result<()> {
    let master = masters_of(context, args.mountpoint.as_ref()).await?;
    let fields = [("period", args.period.as_str()), ("sort", &args.sort), ("q", args.filter.as_deref().unwrap_or(""))];
    let fetch = async || {
        Ok::<_, Error>(Top {
            overview: page(&master, "/", &fields).await?,
            workloads: page(&master, "/workloads", &fields).await?,
        })
    };
    let first = fetch().await?;
    if !context.is_interactive() {
        return context.print(&first, |top| screen(top, &args));
    }
    let mut text = screen(&first, &args);
    loop {
        let rows = rustix::termios::tcgetwinsize(std::io::stdout()).map_or(0, |size| size.ws_row);
        let lines = Vec::from_iter(text.lines().take(usize::from(rows).checked_sub(1).unwrap_or(usize::MAX)));
        // Clear the screen, and cut long lines off instead of wrapping them.
        writeln!(std::io::stdout(), "\x1b[H\x1b[J\x1b[?7l{}\x1b[?7h", lines.join("\n"))?;
        tokio::time::sleep(Duration::from_secs(3)).await;
        text = fetch().await.map_or_else(|e| format!("Trying again: {e}"), |top| screen(&top, &args));
    }
}

fn screen(Top { overview, workloads }: &Top, TopArgs { period, sort, .. }: &TopArgs) -> String {
    let usage = &overview.usage;
    let (saved_bytes, saved_requests) = overview.usage.saved();
    let [read, written, downloaded, saved] =
        [usage.fetched_bytes(), usage.written_bytes, usage.downloaded_bytes, saved_bytes].map(show_bytes);
    let [used, capacity, pending] =
        [overview.used_bytes, overview.capacity_bytes, overview.pending_bytes].map(show_bytes);
    let oldest = match overview.pending_age_us {
        0 => String::new(),
        age => format!(", for up to {}", show_micros(age)),
    };
    let mut lines = vec![
        printable(&overview.health),
        format!(
            "Last {period}: read {read}, wrote {written}, origin traffic {downloaded}, saved {saved} and \
             {saved_requests} requests (about ${:.2})",
            overview.saved_dollars
        ),
        format!("Cache: {used} of {capacity} used, workers: {}", overview.workers),
        format!("Pending changes: {pending}{oldest}"),
    ];
    let alerts = overview.alerts.iter().take(ALERTS_SHOWN);
    lines.extend(alerts.map(|alert| printable(&format!("{:?}: {} {}", alert.severity, alert.text, alert.subject))));
    let columns = Column::beside(sort);
    let titles = Vec::from_iter(columns.iter().map(|column| column.names().1.to_uppercase()));
    let mut table =
        TextTable::new(&Vec::from_iter(["WORKLOAD", "DATASET"].into_iter().chain(titles.iter().map(String::as_str))));
    for WorkloadRow { workload, usage } in &workloads.rows {
        let numbers = columns.iter().map(|column| column.text(usage).unwrap_or_else(|| "-".into()));
        table.row([workload.title(), workload.dataset.clone()].into_iter().chain(numbers));
    }
    format!("{}\n\n{table}", lines.join("\n"))
}
