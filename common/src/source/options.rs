//! The table of source options.

use super::SourceKind::{self, Azure, File, Google, Hub, Nfs, Oss, S3};
use super::{CACHE_SCOPE, OLD_VERSIONS};

/// The definition of a source option.
#[derive(Debug, Clone, Copy)]
pub struct SourceOption {
    /// Name as written in `-o name=value`.
    pub name: &'static str,
    /// The kinds of source that accept the option.
    pub kinds: &'static [SourceKind],
    /// One line for `--help`. It is empty for an option that only tests use, which `--help` omits.
    pub help: &'static str,
}

const S3_OR_OSS: &[SourceKind] = &[Oss, S3];
const BUCKET: &[SourceKind] = &[Oss, S3, Azure, Google];
const HTTP: &[SourceKind] = &[Oss, S3, Azure, Google, Hub];
const REMOTE: &[SourceKind] = &[Oss, S3, Azure, Google, Hub, Nfs];
pub(super) const ANY: &[SourceKind] = &[Oss, S3, Azure, Google, Hub, Nfs, File];

/// All source options. Any other option is rejected.
pub const OPTIONS: &[SourceOption] = &[
    SourceOption { name: "endpoint", kinds: HTTP, help: "service address, http[s]://host[:port][/path]" },
    SourceOption {
        name: "region",
        kinds: S3_OR_OSS,
        help: "region to sign for (S3 default us-east-1; OSS: needed by sig=v4)",
    },
    SourceOption { name: "account", kinds: &[Azure], help: "Azure storage account (default: AZURE_STORAGE_ACCOUNT)" },
    SourceOption { name: "revision", kinds: &[Hub], help: "branch, tag or commit of an hf:// source (default main)" },
    SourceOption { name: "sig", kinds: S3_OR_OSS, help: "signature: v4 (default), or v1 for OSS" },
    SourceOption {
        name: "path_style",
        kinds: S3_OR_OSS,
        help: "true: http://host/bucket/key instead of http://bucket.host/key (default true for most S3 endpoints)",
    },
    SourceOption {
        name: "payload_hash",
        kinds: &[S3],
        help: "true: also sign the content of uploads, which costs a SHA-256 pass (default: only over http)",
    },
    SourceOption {
        name: "storage_class",
        kinds: S3_OR_OSS,
        help: "storage class for written objects, as the store names it; an object with a non-default class keeps it",
    },
    SourceOption {
        name: "sse",
        kinds: S3_OR_OSS,
        help: "server-side encryption for written objects: AES256, aws:kms (OSS: KMS, SM4)",
    },
    SourceOption {
        name: "sse_kms_key",
        kinds: S3_OR_OSS,
        help: "id of the KMS key for sse; an object that already has a key keeps it",
    },
    SourceOption {
        name: "requester_pays",
        kinds: S3_OR_OSS,
        help: "true: accept the charges of a Requester Pays bucket",
    },
    SourceOption {
        name: OLD_VERSIONS,
        kinds: S3_OR_OSS,
        help: "true: read replaced objects from the bucket's history",
    },
    SourceOption { name: "ca_file", kinds: BUCKET, help: "PEM file of a private certificate authority" },
    SourceOption {
        name: "connections",
        kinds: REMOTE,
        help: "connections to one server: NFS default 4, HTTP default 256 idle for GETs and 256 for the rest",
    },
    SourceOption {
        name: CACHE_SCOPE,
        kinds: ANY,
        help: "share cached data and listings only with mounts that give the same name (default: with all that \
            give none)",
    },
    SourceOption {
        name: "prefetch",
        kinds: ANY,
        help: "fetch listings, files and their blocks ahead of a job: auto (default), off, or at most SIZE \
            ahead",
    },
    SourceOption {
        name: "request_rate",
        kinds: ANY,
        help: "maximum requests and reads per second of a mount or a command (0 = no limit)",
    },
    SourceOption {
        name: "bandwidth",
        kinds: ANY,
        help: "maximum bytes per second of a mount or a command, cached or not, for example 1GiB (0 = no limit)",
    },
    SourceOption { name: "timeout", kinds: REMOTE, help: "how long a single request may stall (default 15s)" },
    SourceOption {
        name: "retry_timeout",
        kinds: REMOTE,
        help: "how long a request and its retries may make no progress (default 60s; an NFS mount waits for ever)",
    },
    SourceOption {
        name: "vers",
        kinds: &[Nfs],
        help: "NFS version: 3, 4.1, 4.2, or 4 for the newer of those (default: that of the cluster's other mounts, \
            else 3 in a cluster or with mount_port, else 4)",
    },
    SourceOption {
        name: "nfs_domain",
        kinds: &[Nfs],
        help: "NFSv4 domain of this host's users (default: from /etc/idmapd.conf or the host name)",
    },
    SourceOption { name: "nfs_port", kinds: &[Nfs], help: "port of the NFS service (default 2049)" },
    SourceOption {
        name: "mount_port",
        kinds: &[Nfs],
        help: "port of the MOUNT service (default: from the portmapper)",
    },
    // Injects faults, for example `latency=5ms,error=0.01`.
    SourceOption { name: "fault", kinds: ANY, help: "" },
];
