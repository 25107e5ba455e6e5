//! Renames that the store performs itself, in one atomic step.
//!
//! S3's RenameObject moves one object. The Rename of an OSS bucket with a hierarchical namespace
//! also moves directories, but never replaces anything. A store that does not know RenameObject
//! may take it for a PUT without a body, and empty the target. Nothing is therefore renamed until
//! a probe has seen the store do it correctly on temporary keys.

use super::client::{Dialect, StoreRequest};
use super::probe::resent;
use super::put::{Headers, if_match};
use super::sign::{encode_path, header_value};
use super::version::{ParsedLocator, Version, key_of, parse_locator};
use super::{ObjectBackend, head_version};
use crate::objects::{Condition, NativeRename};
use bytes::Bytes;
use efc_common::{Error, Kind, Result, Retry};
use futures::future::join_all;
use futures::join;
use http::Method;
use http::header::HeaderName;

impl ObjectBackend {
    /// See [`crate::objects::Objects::rename`].
    pub(super) async fn rename_natively(
        &self,
        (source, version): (&Bytes, &Bytes),
        target: &Bytes,
        condition: &Condition,
    ) -> Result<()> {
        let is_dir = matches!(parse_locator(source), ParsedLocator::Directory(_));
        let source = key_of(source)?;
        let target = key_of(target)?;
        let unsupported = || Error::new(Kind::Unsupported, "the store cannot make this rename itself");
        match self.conditions().await?.rename {
            NativeRename::Objects if !is_dir => {
                let etag = Version::decode(version)?.etag;
                let mut headers = vec![if_match(HeaderName::from_static("x-amz-rename-source-if-match"), &etag)?];
                if *condition == Condition::Absent {
                    headers.push(self.client.absent_header());
                }
                self.rename_raw(source, target, headers).await
            }
            NativeRename::ToFreeNames => {
                let [source, target] = [source, target].map(|key| key.strip_suffix(b"/").unwrap_or(key));
                self.rename_raw(source, target, Vec::new()).await
            }
            _ => Err(unsupported()),
        }
        // The store does not say which condition has failed. A copy finds that out.
        .map_err(|e| if e.is(Kind::Stale) || e.is(Kind::Conflict) { unsupported().caused_by(e) } else { e })
    }

    async fn rename_raw(&self, source: &[u8], target: &[u8], mut headers: Headers) -> Result<()> {
        let (method, query, name, from) = match self.client.dialect {
            Dialect::S3 => {
                let from = format!("/{}/{}", self.client.about.bucket, encode_path(source));
                (Method::PUT, "renameObject", "x-amz-rename-source", from)
            }
            _ => (Method::POST, "x-oss-rename", "x-oss-rename-source", encode_path(source).to_string()),
        };
        headers.push((HeaderName::from_static(name), header_value(&from)?));
        let call = StoreRequest { query: &[(query, b"")], headers, ..StoreRequest::new(method, target) };
        self.client.change(&call).await.map(drop)
    }

    /// Finds out what the store can rename, with temporary keys that begin with `scratch`.
    ///
    /// # Errors
    /// Fails only if the store cannot be reached.
    pub(super) async fn probe_rename(&self, scratch: &[u8]) -> Result<NativeRename> {
        // The space shows whether the store decodes the source's name. On OSS, the directory moves.
        let from = [scratch, b" from"].concat();
        let to = [scratch, b" to"].concat();
        let below: &[u8] = self.client.dialect.pick(b"", b"/object");
        let mut keys = vec![[&from, below].concat(), [&to, below].concat()];
        let moved = self.try_rename(&from, &to, &keys[0], &keys[1]).await;
        if moved.as_ref().is_ok_and(|moved| *moved) && !below.is_empty() {
            keys.push([&to[..], b"/"].concat());
        }
        let (objects, directories) = keys.split_at(2);
        for keys in [objects, directories] {
            let keys: Vec<Bytes> = keys.iter().cloned().map(Bytes::from).collect();
            // The probe of conditions reports credentials that may not delete.
            join_all(keys.iter().map(|key| resent(|| self.delete_one(key)))).await;
        }
        match moved {
            Ok(true) => Ok(self.client.dialect.pick(NativeRename::Objects, NativeRename::ToFreeNames)),
            Err(e) if e.retry() == Retry::Later => Err(e),
            _ => Ok(NativeRename::Nothing),
        }
    }

    /// Returns whether renaming `from` to `to` moves the object `old` to `new`, with its version.
    async fn try_rename(&self, from: &[u8], to: &[u8], old: &[u8], new: &[u8]) -> Result<bool> {
        let body = [Bytes::from_static(b"rename")];
        let written = resent(|| self.client.put_raw(old, Vec::new(), &body)).await?;
        let etag = written.get(http::header::ETAG).cloned();
        if self.client.dialect == Dialect::S3 {
            // Both conditions must hold, or a repeated rename could replace the wrong object.
            let wrong = vec![if_match(HeaderName::from_static("x-amz-rename-source-if-match"), b"0")?];
            match resent(|| self.rename_raw(from, to, wrong.clone())).await {
                Err(e) if e.is(Kind::Stale) => {}
                other => return other.map(|()| false),
            }
            resent(|| self.client.put_raw(new, Vec::new(), &[])).await?;
            match resent(|| self.rename_raw(from, to, vec![self.client.absent_header()])).await {
                Err(e) if e.is(Kind::Stale) => {}
                other => return other.map(|()| false),
            }
        }
        resent(|| self.rename_raw(from, to, Vec::new())).await?;
        let (gone, found) = join!(resent(|| self.head_raw(old)), resent(|| self.head_raw(new)));
        let found = found?;
        let is_same = etag.is_some() && found.get(http::header::ETAG) == etag.as_ref();
        Ok(is_same && head_version(&found)?.size == body[0].len() as u64 && gone.is_err_and(|e| e.is(Kind::NotFound)))
    }
}
