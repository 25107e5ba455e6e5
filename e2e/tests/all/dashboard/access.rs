//! Tests access control for the dashboard. It covers visitors' roles, cross-site requests and
//! forged reports from tenants.

use super::*;
use efc_client::master::MasterClient;
use efc_common::Kind;
use efc_common::usage::{Usage, Workload};
use efc_e2e::net::Lan;
use efc_e2e::wait_for;
use efc_proto::telemetry::{Event, PageRequest, ReportRequest, Reporter};
use efc_proto::usage::UsageSums;
use efc_trust::Trust;

const SAME_ORIGIN: &str = "-HSec-Fetch-Site: same-origin";
const DRAIN: &str = "-ddo=drain&id=w1";

/// Requests a URL, checks the status, and returns the headers and the body.
fn expect(status: u16, url: &str, args: &[&str]) -> Result<String> {
    let out = Command::new("curl")
        .args(["--silent", "--include", "--insecure", "--max-time", "20", url])
        .args(args)
        .output()?;
    let text = String::from_utf8(out.stdout)?;
    ensure!(text.starts_with(&format!("HTTP/1.1 {status}")), "{url} {args:?}: {text}");
    Ok(text)
}

#[test]
fn cross_site_requests_are_rejected() -> Result<()> {
    let cluster = Cluster::start(1, &[worker("16MiB")])?;
    let base = format!("http://{}", cluster.masters[0].http);
    let action = format!("{base}/action");
    ensure!(expect(200, &base, &[])?.contains("content-security-policy: default-src 'none'"));
    expect(403, &base, &["-HHost: rebound.example"])?;
    for header in ["-HAccept: */*", "-HOrigin: http://evil.example", "-HOrigin: null", "-HSec-Fetch-Site: same-site"] {
        expect(403, &action, &[DRAIN, header])?;
    }
    expect(405, &format!("{action}?do=drain&id=w1"), &[])?;
    ensure!(!expect(200, &format!("{base}/workloads?q=%22%3E%3Cscript%3E"), &[])?.contains("<script>"));
    ensure!(cluster.ring_members()? == ["w1"]);
    expect(303, &action, &[DRAIN, &format!("-HOrigin: {base}")])?;
    ensure!(cluster.ring_members()?.is_empty());
    Ok(())
}

#[test]
fn a_remote_visitor_gets_the_role_of_the_login_token() -> Result<()> {
    let lan = Lan::new(1)?;
    let cluster = Cluster::start_at(&lan.host(), 3, &[worker("16MiB")])?;
    let follower = &cluster.masters[(cluster.leader()? + 1) % 3].http;
    let url = |path: &str| format!("https://{follower}{path}");
    ensure!(expect(303, &format!("http://{follower}/"), &[])?.contains("location: https://"));
    for path in ["/", "/workloads?format=json", "/mounts", "/datasets", "/nodes", "/why", "/events"] {
        ensure!(expect(303, &url(path), &["-befc_ticket=forged"])?.contains("location: /login"));
    }
    expect(403, &url("/metrics"), &[])?;
    let sign_in = |status, token: &str| {
        let response = expect(status, &url("/login"), &[SAME_ORIGIN, "--data-urlencode", &format!("token={token}")])?;
        let cookie = response.lines().find_map(|line| line.strip_prefix("set-cookie: ")?.split(';').next());
        anyhow::Ok(format!("-b{}", cookie.unwrap_or_default()))
    };
    let token = |role| {
        let made = cluster.efc(&["token", "create", "--role", role, "--name", "ada"])?;
        made["token"].as_str().map(String::from).context("a token")
    };
    sign_in(403, "nonsense")?;
    sign_in(403, &token("worker")?)?;

    let viewer = sign_in(303, &token("read-only")?)?;
    ensure!(expect(200, &url("/nodes"), &[&viewer])?.contains("Read-only"));
    expect(403, &url("/action"), &[&viewer, SAME_ORIGIN, DRAIN])?;
    ensure!(cluster.ring_members()? == ["w1"]);
    expect(303, &url("/action"), &[&sign_in(303, &token("admin")?)?, SAME_ORIGIN, DRAIN])?;
    ensure!(cluster.ring_members()?.is_empty());

    let link = cluster.efc(&["dashboard"])?;
    let holder = sign_in(303, link["url"].as_str().and_then(|url| url.split('#').nth(1)).context("a ticket")?)?;
    ensure!(expect(200, &url("/events?q=Drained+worker+w1"), &[&holder])?.contains("admin ada at"));
    wait_for("the refused login", TIMEOUT, || {
        Ok(expect(200, &url("/events?kind=refusal"), &[&holder])?.contains("token"))
    })
}

#[tokio::test(flavor = "multi_thread")]
async fn forged_reports_are_rejected_and_duplicates_count_once() -> Result<()> {
    let lan = Lan::new(1)?;
    let cluster = Cluster::start_at(&lan.host(), 1, &[])?;
    let (pki, addr) = (cluster.pki.as_ref().context("certificates")?, &cluster.masters[0].addr);
    pki.issue_tenant("tenant", &["--read", "own"])?;
    let client = |name| MasterClient::new(vec![addr.clone()], &Trust::load(pki.of(name).as_ref())?);
    let (tenant, viewer, mut usage) = (client("tenant")?, client("read-only")?, Usage::default());
    usage.errors = 7;
    let report = |dataset, worker: &str| ReportRequest {
        reporter: Some(Reporter { node: "n".into(), worker: worker.into(), ..Reporter::default() }),
        usage: Some(UsageSums::from_iter([(Workload { dataset, ..Workload::default() }, usage)]).into_table()),
        events: vec![Event { kind: "change".into(), text: "forged".into(), ..Event::default() }],
        ..ReportRequest::default()
    };
    for forged in [report("other", ""), report("own", "w1")] {
        ensure!(tenant.report(&forged).await.is_err_and(|e| e.is(Kind::PermissionDenied)));
    }
    tenant.report(&report("own", "")).await?;
    tenant.report(&report("own", "")).await?;
    wait_for("7 errors", TIMEOUT, || Ok(cluster.efc(&["top"])?["overview"]["usage"]["errors"] == 7))?;

    let page = |path: &str| PageRequest {
        path: path.into(),
        post: true,
        visitor: "root".into(),
        operator: true,
        ..Default::default()
    };
    ensure!(viewer.page_at(addr, page("/action")).await?.status == 403);
    ensure!(!viewer.page_at(addr, page("/events")).await?.body.contains("forged"));
    Ok(())
}
