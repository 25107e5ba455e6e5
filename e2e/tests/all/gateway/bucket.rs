//! Tests that a gateway shows a bucket as it is, and what that costs the bucket.

use super::{python, with_dataset};
use anyhow::{Context, Result};
use efc_e2e::Gateway;
use efc_testkit::http::request_with;
use efc_testkit::{Action, Fault};

/// Returns all keys of one page, or the error.
fn keys(gateway: &Gateway, query: &str) -> Result<Vec<String>> {
    let page = gateway.send("GET", &format!("/data?list-type=2{query}"), b"")?.ok()?.text();
    Ok(page.split("<Key>").skip(1).filter_map(|rest| Some(rest.split_once('<')?.0.into())).collect())
}

#[test]
fn an_object_has_the_same_headers_in_the_bucket_and_at_the_gateway() -> Result<()> {
    let (source, gateway) = with_dataset("s3")?;
    let (store, reader) = (source.s3.as_ref().context("a store")?, source.gateway(&[])?);
    let (url, mount) = (format!("http://{}/data/f", gateway.addr), source.mount(&["rw"]));
    let native = [("content-type", "text/csv"), ("content-encoding", "gzip"), ("x-amz-meta-x-amz-key-v2", "k")];
    let forged = [("x-amz-meta-mode", "35309"), ("x-amz-meta-uid", "7")];
    for sum in ["first", "second"] {
        let sent = [&native[..], &[("x-amz-meta-sha256", sum)]].concat();
        request_with("PUT", &url, &[&sent[..], &forged].concat(), b"same")?.ok()?;
        let stored = store.headers("b", "f").context("the object")?;
        assert!(sent.iter().all(|(name, value)| stored.get(*name).is_some_and(|is| is == value)), "{stored:?}");
        assert!(forged.iter().all(|(name, value)| stored.get(*name).is_none_or(|is| is != value)), "{stored:?}");
        for door in [&gateway, &reader] {
            let answer = door.send("GET", "/data/f", b"")?.ok()?;
            assert!(sent.iter().chain(&forged).all(|(name, value)| answer.header(name) == Some(*value)), "{answer:?}");
        }
    }
    store.reset_stats();
    reader.send("GET", "/data/f", b"")?.ok()?;
    assert_eq!(store.stats().total(), 0);
    std::fs::write(mount.path.join("f"), "other")?;
    let answer = reader.send("GET", "/data/f", b"")?.ok()?;
    assert_eq!([answer.header("content-encoding"), answer.header("x-amz-meta-sha256")], [None; 2]);
    mount.unmount()
}

#[test]
fn a_listing_has_every_key_or_fails() -> Result<()> {
    let (source, gateway) = with_dataset("s3")?;
    let (store, all) = (source.s3.as_ref().context("a store")?, ["a", "a/b", "c%efc-dot", "d/", "d/e", "logs//1"]);
    all.iter().for_each(|key| store.put("b", key, *key));
    for door in [&gateway, &source.gateway(&[])?] {
        assert_eq!(
            (keys(door, "")?, keys(door, "&delimiter=/")?),
            (all.map(String::from).into(), vec![all[0].into(), all[2].into()])
        );
        for key in all {
            assert_eq!(door.send("GET", &format!("/data/{}", key.replace('%', "%25")), b"")?.text(), key);
        }
    }
    for key in ["a", "d/", "logs//1"] {
        gateway.send("DELETE", &format!("/data/{key}"), b"")?.ok()?;
    }
    assert_eq!(keys(&gateway, "")?, ["a/b", "c%efc-dot", "d/e"]);
    store.put("b", "x/../y", "");
    let fresh = source.gateway(&[])?;
    assert!(keys(&fresh, "").is_err_and(|e| e.to_string().contains("x/../")));
    assert_eq!(fresh.send("GET", "/webhdfs/v1/data/x?op=LISTSTATUS", b"")?.status, 400);
    assert_eq!(keys(&fresh, "&prefix=a")?, ["a/b"]);
    Ok(())
}

#[test]
fn many_folders_cost_a_few_requests_and_stay_current() -> Result<()> {
    let (source, writer) = with_dataset("s3")?;
    let store = source.s3.as_ref().context("a store")?;
    (0..600).for_each(|n| store.put("b", format!("array/c/{}/{}", n / 2, n % 2), "x"));
    let reader = source.gateway(&[])?;
    for door in [&reader, &writer] {
        store.reset_stats();
        assert_eq!(keys(door, "")?.len(), 600);
        assert!(store.stats().total() < 20, "{:?}", store.stats());
    }
    writer.send("PUT", "/data/array/c/200/new", b"")?.ok()?;
    assert_eq!([keys(&reader, "")?.len(), keys(&writer, "")?.len()], [601; 2]);
    Ok(())
}

#[test]
fn parts_reach_the_bucket_once_and_a_slow_completion_keeps_its_client() -> Result<()> {
    let (source, gateway) = with_dataset("s3")?;
    let store = source.s3.as_ref().context("a store")?;
    store.fault(Fault::on("complete", Action::Latency { ms: 8000 }).keys("slow"));
    python("clients.py", &["Impatient"], &[("GATEWAY", &gateway.addr)])?;
    let stats = store.stats();
    assert!((90 << 20..91 << 20).contains(&stats.bytes_in) && stats.bytes_out < 1 << 20, "{stats:?}");
    let stored = store.headers("b", "slow").context("the object")?;
    assert_eq!((&stored["content-encoding"][..], store.open_uploads("b")), ("br", 0));
    assert!(store.get("b", "slow").is_some_and(|data| data == [vec![1; 70 << 20], vec![2; 20 << 20]].concat()));
    Ok(())
}

#[test]
fn an_upload_that_the_bucket_refuses_is_never_published() -> Result<()> {
    let (source, gateway) = with_dataset("s3")?;
    let (store, other) = (source.s3.as_ref().context("a store")?, source.gateway(&["-o", "rw"])?);
    gateway.send("PUT", "/data/k", b"old")?.ok()?;
    let begun = gateway.send("POST", "/data/k?uploads", b"")?.text();
    let upload = format!(
        "/data/k?uploadId={}",
        begun.split(['<', '>']).skip_while(|s| *s != "UploadId").nth(1).context("an id")?
    );
    let part = gateway.send("PUT", &format!("{upload}&partNumber=1"), b"joined")?.ok()?;
    let complete = |number| {
        let etag = part.header("etag").unwrap_or_default();
        let part = format!("<Part><PartNumber>{number}</PartNumber><ETag>{etag}</ETag></Part>");
        gateway.send("POST", &upload, format!("<CompleteMultipartUpload>{part}</CompleteMultipartUpload>").as_bytes())
    };
    for call in ["put", "complete"] {
        store.fault(Fault::on(call, Action::Status { status: 403, code: "AccessDenied".into() }).keys("k"));
        let answer = if call == "put" { gateway.send("PUT", "/data/k", b"refused")? } else { complete(1)? };
        assert!(answer.text().contains("AccessDenied"), "{}", answer.text());
        store.clear_faults();
        for door in [&gateway, &other] {
            assert_eq!(door.send("GET", "/data/k", b"")?.text(), "old", "{call}");
        }
    }
    assert!(complete(1)?.text().contains("<ETag>") && complete(2)?.text().contains("NoSuchUpload"));
    assert_eq!(store.get("b", "k").unwrap_or_default(), "joined");
    store.tag("b", "k", "owner", "them");
    let fresh = source.gateway(&["-o", "rw"])?;
    assert!(fresh.send("GET", "/data/k?tagging", b"")?.text().contains("them"));
    assert_eq!(fresh.send("DELETE", "/data/k?tagging", b"")?.status, 501);
    Ok(())
}
