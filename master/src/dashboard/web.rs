//! The dashboard's HTTP layer: authentication, the login page, and protection against cross-site
//! attacks.
//!
//! A visitor's role comes from a client certificate, or from a ticket (a signed, short-lived
//! credential) in a cookie.
//!
//! A cluster without certificates serves only the loopback. There, root and the master's own user
//! need no ticket. With `--insecure`, nobody does.

use super::query::Visit;
use super::{ACTION_PATH, Dashboard, PAGES, Rendered, ui};
use crate::http::constant_time_eq;
use axum::Router;
use axum::body::Body;
use axum::extract::{ConnectInfo, Path, State};
use axum::http::header::{self, HeaderMap};
use axum::http::request::Parts;
use axum::http::{Method, StatusCode};
use axum::response::{IntoResponse, Redirect, Response};
use axum::routing::{get, post};
use efc_common::{Error, Kind, Result};
use efc_proto::telemetry::{PageReply, PageRequest};
use efc_trust::authority::Certificate;
use efc_trust::http::{HttpPeer, MONITORING_ROLES};
use efc_trust::login::TICKET_VALIDITY;
use efc_trust::role::Standing;
use efc_trust::{Peer, Role};
use maud::{Html, html};
use std::net::IpAddr;
use std::sync::Arc;

pub(super) const LOGIN_PATH: &str = "/login";
const COOKIE: &str = "efc_ticket=";
const FORM_BYTES_MAX: usize = 16 << 10;
const HEADERS: [(&str, &str); 4] = [
    (
        "content-security-policy",
        "default-src 'none'; script-src 'self'; style-src 'self'; img-src 'self'; connect-src 'self'; \
         form-action 'self'; base-uri 'none'; frame-ancestors 'none'",
    ),
    ("x-content-type-options", "nosniff"),
    ("referrer-policy", "same-origin"),
    ("cache-control", "no-store"),
];
/// The name, content type and content of each static file.
pub(super) const ASSETS: [(&str, &str, &str); 4] = [
    ("style.css", "text/css", concat!(include_str!("assets/vendor/uPlot.min.css"), include_str!("assets/style.css"))),
    (
        "script.js",
        "text/javascript",
        concat!(
            include_str!("assets/vendor/uPlot.iife.min.js"),
            include_str!("assets/vendor/idiomorph.min.js"),
            ";\n",
            include_str!("assets/script.js")
        ),
    ),
    ("icon.svg", "image/svg+xml", include_str!("assets/icon.svg")),
    ("licenses.txt", "text/plain", include_str!("assets/vendor/LICENSES.txt")),
];

/// Returns the paths for which this module does its own access control.
pub(crate) fn paths() -> Vec<&'static str> {
    PAGES.iter().map(|(path, _)| *path).chain([ACTION_PATH, LOGIN_PATH, "/assets/"]).collect()
}

pub(crate) fn routes(dashboard: Arc<Dashboard>) -> Router {
    let pages = PAGES.iter().fold(Router::new(), |router, (path, _)| router.route(path, get(serve)));
    let forms = pages.route(ACTION_PATH, post(serve)).route(LOGIN_PATH, get(serve).post(serve));
    forms.route("/assets/{name}", get(asset)).with_state(dashboard)
}

async fn asset(Path(name): Path<String>) -> Response {
    match ASSETS.iter().find(|(known, ..)| *known == name) {
        Some((_, kind, content)) => {
            ([("content-type", *kind), ("cache-control", "max-age=86400")], *content).into_response()
        }
        None => StatusCode::NOT_FOUND.into_response(),
    }
}

async fn serve(
    State(dashboard): State<Arc<Dashboard>>,
    ConnectInfo(from): ConnectInfo<HttpPeer>,
    head: Parts,
    body: Body,
) -> Response {
    let response = respond(&dashboard, &from, &head, body).await;
    (HEADERS, response.unwrap_or_else(|e| to_response(dashboard.reply(&Visit(PageRequest::default()), Err(e)))))
        .into_response()
}

async fn respond(dashboard: &Dashboard, from: &HttpPeer, head: &Parts, body: Body) -> Result<Response> {
    let trust = dashboard.telemetry.node.trust();
    let headers = &head.headers;
    let has_roles = trust.own().is_some();
    let is_loopback = from.peer.ip.is_some_and(is_loopback);
    let is_localhost = is_loopback && names_loopback(text(headers, "host"));
    if has_roles && !is_loopback && !from.encrypted {
        let secure = format!("https://{}{}", text(headers, "host"), head.uri.path());
        return Ok(Redirect::to(&secure).into_response());
    }
    let mut visit = read_request(head, body).await?;
    if visit.path == LOGIN_PATH {
        return Ok(login(dashboard, from, &visit));
    }
    match identify(dashboard, from, headers) {
        Some(peer) if !peer.is_one_of(MONITORING_ROLES) => return Err(trust.refused_role(&peer, "the dashboard")),
        Some(peer) => {
            visit.0.visitor = peer.to_string();
            visit.0.operator = peer.is_one_of(&[Role::Admin]);
            visit.0.signed_in = true;
        }
        None if has_roles || is_localhost && !from.peer.is_one_of(MONITORING_ROLES) => {
            return Ok(Redirect::to(LOGIN_PATH).into_response());
        }
        None if is_localhost => {
            visit.0.visitor = "a visitor on the loopback".into();
            visit.0.operator = true;
        }
        None => {
            let text = "this cluster has no certificates, so its pages are served only as `localhost`; use `ssh \
                -L` or `kubectl port-forward`";
            return Err(Error::new(Kind::PermissionDenied, text));
        }
    }
    Ok(to_response(dashboard.answer_browser(visit).await))
}

async fn read_request(head: &Parts, body: Body) -> Result<Visit> {
    let post = head.method == Method::POST;
    if post && !is_same_origin(&head.headers) {
        return Err(Error::new(Kind::PermissionDenied, "the form was not sent from one of these pages"));
    }
    let malformed = || Error::new(Kind::Invalid, "the form is malformed or too long");
    let body = axum::body::to_bytes(body, FORM_BYTES_MAX).await.map_err(|_| malformed())?;
    let encoded = if post { &body[..] } else { head.uri.query().unwrap_or_default().as_bytes() };
    let fields = serde_urlencoded::from_bytes(encoded).map_err(|_| malformed())?;
    Ok(Visit(PageRequest { path: head.uri.path().into(), fields, post, ..PageRequest::default() }))
}

fn text<'a>(headers: &'a HeaderMap, name: &str) -> &'a str {
    headers.get(name).and_then(|value| value.to_str().ok()).unwrap_or_default()
}

fn is_loopback(ip: IpAddr) -> bool {
    ip.to_canonical().is_loopback()
}

/// Returns whether the Host header names a loopback address. This defeats DNS rebinding, in which
/// another site points its own name at 127.0.0.1.
fn names_loopback(host: &str) -> bool {
    let Ok(authority) = host.parse::<axum::http::uri::Authority>() else { return false };
    authority.host() == "localhost" || authority.host().trim_matches(['[', ']']).parse().is_ok_and(is_loopback)
}

/// Returns whether the request comes from one of our own pages, to prevent CSRF. Browsers set these
/// headers, and pages cannot forge them (<https://www.w3.org/TR/fetch-metadata/>, or RFC 6454 for
/// older browsers).
fn is_same_origin(headers: &HeaderMap) -> bool {
    match text(headers, "sec-fetch-site") {
        "" => text(headers, "origin").split_once("://").is_some_and(|(_, host)| host == text(headers, "host")),
        site => site == "same-origin",
    }
}

/// Identifies the visitor by a valid ticket, or else by the client certificate.
fn identify(dashboard: &Dashboard, from: &HttpPeer, headers: &HeaderMap) -> Option<Peer> {
    let ticket = text(headers, "cookie").split("; ").find_map(|cookie| cookie.strip_prefix(COOKIE));
    let holder =
        ticket.and_then(|ticket| ticket_holder(dashboard, ticket).ok()).map(|peer| Peer { ip: from.peer.ip, ..peer });
    holder.or_else(|| matches!(from.peer.standing, Standing::Certified(_)).then(|| from.peer.clone()))
}

/// Verifies a ticket. A join token counts as its role here, until it is spent.
fn ticket_holder(dashboard: &Dashboard, ticket: &str) -> Result<Peer> {
    let node = &dashboard.telemetry.node;
    if let Some(local) = &dashboard.local_ticket {
        let refused = || Error::new(Kind::PermissionDenied, "the link is not from this run of the master");
        return constant_time_eq(local.as_bytes(), ticket.as_bytes()).then_some(Peer::LOCAL).ok_or_else(refused);
    }
    let holder = node.trust().check_ticket(ticket)?;
    let Standing::Token(role) = holder.standing else { return Ok(holder) };
    if node.read(|s| s.certificates().is_spent(&holder.issuance.serial)) {
        return Err(Error::new(Kind::PermissionDenied, "the token has already been exchanged for a certificate"));
    }
    Ok(Peer { standing: Standing::Certified(role), ..holder })
}

/// Shows the login form, or exchanges a token for a cookie. An empty token signs the visitor out.
fn login(dashboard: &Dashboard, from: &HttpPeer, visit: &Visit) -> Response {
    let form = |status, error| {
        to_response(PageReply {
            status,
            ..dashboard.reply(visit, Ok(Rendered::Html(login_form(error, dashboard.local_ticket.is_some()))))
        })
    };
    if !visit.post {
        return form(200, None);
    }
    let trust = dashboard.telemetry.node.trust();
    let (ticket, max_age) = match visit.field("token") {
        "" => (String::new(), 0),
        token => match ticket_for(dashboard, token) {
            Ok(ticket) => (ticket, TICKET_VALIDITY.as_secs()),
            Err(e) => {
                trust.refused(from.peer.ip, &e);
                return form(403, Some(e));
            }
        },
    };
    let secure = if from.encrypted { "; Secure" } else { "" };
    let cookie = format!("{COOKIE}{ticket}; Max-Age={max_age}; Path=/; HttpOnly; SameSite=Strict{secure}");
    ([(header::SET_COOKIE, cookie)], Redirect::to("/")).into_response()
}

/// Returns a verified ticket. `token` is either a token from `efc token create` or a ticket from
/// `efc dashboard`.
fn ticket_for(dashboard: &Dashboard, token: &str) -> Result<String> {
    let ticket =
        Certificate::from_token(token).map_or_else(|_| Ok(token.into()), |holder| holder.ticket(TICKET_VALIDITY))?;
    let refused = || Error::new(Kind::PermissionDenied, "the dashboard needs the role `admin` or `read-only`");
    ticket_holder(dashboard, &ticket)?.is_one_of(MONITORING_ROLES).then_some(ticket).ok_or_else(refused)
}

fn login_form(error: Option<Error>, is_local: bool) -> Html {
    html! {
        section.card.narrow {
            h1 { "Sign in" }
            @if let Some(e) = error { p.banner.critical role="alert" { (ui::sentence(e.message())) } }
            form.fields #login method="post" action=(LOGIN_PATH) {
                label.wide { "Token" input type="password" name="token" required autocomplete="off"; }
                button.primary { "Sign in" }
            }
            @if is_local {
                p { "Run with sudo, this prints a link that signs you in. Give it your mount, or --master:" }
                (ui::command("sudo efc dashboard MOUNTPOINT"))
            } @else {
                p { "If you have a certificate of the cluster, this prints a link that signs you in:" }
                (ui::command("efc dashboard --master HOST:PORT --pki DIR"))
                p { "Otherwise, ask an administrator for a token:" }
                (ui::command("efc token create --role read-only --name YOU --for 12h"))
            }
        }
    }
}

fn to_response(reply: PageReply) -> Response {
    let status = StatusCode::from_u16(reply.status as u16).unwrap_or(StatusCode::BAD_GATEWAY);
    let location = (!reply.location.is_empty()).then_some([(header::LOCATION, reply.location)]);
    (status, [(header::CONTENT_TYPE, reply.content_type)], location, reply.body).into_response()
}
