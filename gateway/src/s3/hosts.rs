//! Finds the bucket in a request's host name, where most SDKs put it by default.

use crate::buckets::Gateway;
use moka::future::Cache;
use s3s::host::{S3Host, VirtualHost};
use s3s::{S3Result, s3_error};
use std::sync::Arc;
use std::time::Duration;

const NAMES_MAX: u64 = 1000;
const NAME_TTL: Duration = Duration::from_secs(60);
/// Reads must go on while the masters are away.
const MASTERS_TIMEOUT: Duration = Duration::from_secs(2);

#[derive(Clone)]
pub(super) struct HostNames {
    /// The gateway's own names.
    domains: Arc<[String]>,
    /// Whether the first label of any other name is that of a dataset.
    is_dataset: Cache<String, bool>,
}

fn without_port(host: &str) -> String {
    host.split(':').next().unwrap_or_default().trim_end_matches('.').to_ascii_lowercase()
}

impl HostNames {
    pub(super) fn new(domains: &[String]) -> HostNames {
        let is_dataset = Cache::builder().max_capacity(NAMES_MAX).time_to_live(NAME_TTL).build();
        HostNames { domains: domains.iter().map(|domain| without_port(domain)).collect(), is_dataset }
    }

    /// Returns what precedes the longest of the gateway's names in `host`, which may be nothing.
    fn bucket_in<'a>(&self, host: &'a str) -> Option<&'a str> {
        let before = |domain: &String| {
            host.strip_suffix(domain).and_then(|rest| rest.strip_suffix('.').or(rest.is_empty().then_some("")))
        };
        self.domains.iter().filter_map(before).min_by_key(|bucket| bucket.len())
    }

    /// Refuses an unknown name that starts with a dataset's. The first part of its path would
    /// otherwise be taken for the bucket.
    pub(super) async fn check(&self, host: &str, gateway: &Gateway) -> S3Result<()> {
        let host = without_port(host);
        let is_unknown = self.bucket_in(&host).is_none() && host.parse::<std::net::Ipv4Addr>().is_err();
        if !is_unknown {
            return Ok(());
        }
        let Some((first, rest)) = host.split_once('.') else { return Ok(()) };
        let ask = async {
            let names = tokio::time::timeout(MASTERS_TIMEOUT, gateway.all_buckets()).await;
            names.is_ok_and(|names| names.is_ok_and(|names| names.contains_key(first)))
        };
        match self.is_dataset.get_with_by_ref(first, ask).await {
            false => Ok(()),
            true => Err(s3_error!(
                InvalidRequest,
                "the host name starts with the bucket `{first}`; put that into the path, or start the gateway with \
                 --domain {rest}. If {host} is the gateway's own name, pass that"
            )),
        }
    }
}

impl S3Host for HostNames {
    fn parse_host_header<'a>(&'a self, host: &'a str) -> S3Result<VirtualHost<'a>> {
        Ok(match self.bucket_in(&without_port(host)) {
            None | Some("") => VirtualHost::new(host),
            Some(bucket) => VirtualHost::new(host).with_bucket(bucket.to_owned()),
        })
    }
}
