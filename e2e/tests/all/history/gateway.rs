//! The operations of the workload as requests to a gateway. They use the numbers of `Actor::act`.

use super::check::{LogOp, NameOp, RegisterOp};
use super::work::{FileOp, LOGS, NAMES, RECORD_BYTES, SWAPPED, name, parse_log, parse_value, record, value};
use anyhow::{Context, Error, Result};
use efc_testkit::http::{HttpResponse, request_with};
use rand::RngExt;
use std::path::Path;

/// Returns whether a request has succeeded. It may only fail with the status `refusal`.
fn succeeded(answer: HttpResponse, refusal: u16) -> Result<bool> {
    if answer.status == refusal { Ok(false) } else { answer.ok().map(|_| true) }
}

pub(super) fn act(address: &str, choice: u32, unique: u64, rng: &mut impl RngExt) -> Result<FileOp> {
    let send = |method, target: String, headers: &[_], body: &[u8]| {
        request_with(method, &format!("http://{address}{target}"), headers, body)
    };
    let get = |target| send("GET", target, &[], b"")?.ok();
    let (r, l) = (rng.random_range(0..SWAPPED * 2).min(SWAPPED), rng.random_range(0..LOGS));
    let (n, m) = (rng.random_range(0..NAMES), rng.random_range(0..NAMES));
    let [from, to] = [n, m].map(|n| name(Path::new("/data"), n).display().to_string());
    Ok(match choice {
        0..12 => {
            send("PUT", format!("/data/reg{SWAPPED}"), &[], &value(unique))?.ok()?;
            FileOp::Register(SWAPPED, RegisterOp::Write(unique))
        }
        12..38 => FileOp::Register(r, parse_value(&get(format!("/data/reg{r}"))?.body).map_err(Error::msg)?),
        38..44 => {
            send("POST", format!("/webhdfs/v1/data/log{l}?op=APPEND&data=true"), &[], &record(unique))?.ok()?;
            FileOp::Log(l, LogOp::Append(unique))
        }
        44..48 => FileOp::Log(l, LogOp::Read(parse_log(&get(format!("/data/log{l}"))?.body).map_err(Error::msg)?)),
        48..54 => {
            let size: u64 = send("HEAD", format!("/data/log{l}"), &[], b"")?
                .ok()?
                .header("content-length")
                .context("a size")?
                .parse()?;
            FileOp::Log(l, LogOp::Count(size / RECORD_BYTES as u64))
        }
        54..64 => FileOp::Names(NameOp::Create(n, succeeded(send("PUT", from, &[("if-none-match", "*")], b"")?, 412)?)),
        64..71 => {
            let answer = send("DELETE", format!("/webhdfs/v1{from}?op=DELETE"), &[], b"")?.ok()?;
            FileOp::Names(NameOp::Unlink(n, answer.text().contains("true")))
        }
        71..78 => {
            let answer =
                send("PUT", format!("/webhdfs/v1{from}?op=RENAME&renameoptions=OVERWRITE&destination={to}"), &[], b"")?;
            FileOp::Names(NameOp::Rename(n, m, succeeded(answer, 404)?))
        }
        78..93 => FileOp::Names(NameOp::Stat(n, succeeded(send("HEAD", from, &[], b"")?, 404)?)),
        _ => {
            // A listing looks its keys up one by one, so it is atomic only for each key.
            let keys = get(format!("/data?list-type=2&prefix=names{}/", n / (NAMES / 2)))?.text();
            FileOp::Names(NameOp::List(1 << n, u32::from(keys.contains(&format!("/n{n}</Key>"))) << n))
        }
    })
}

/// Replaces or reads the swapped register through a mount.
pub(super) fn act_beside(root: &Path, choice: u32, unique: u64) -> Result<FileOp> {
    let (register, new) = (root.join(format!("reg{SWAPPED}")), root.join(format!("new{unique}")));
    if choice >= 12 {
        let bytes = std::fs::read(&register)?;
        return Ok(FileOp::Register(SWAPPED, parse_value(&bytes).map_err(Error::msg)?));
    }
    std::fs::write(&new, value(unique))?;
    std::fs::rename(new, register)?;
    Ok(FileOp::Register(SWAPPED, RegisterOp::Write(unique)))
}
