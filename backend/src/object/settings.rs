//! Turns the options of a source into the settings of its HTTP client.

use super::client::Dialect;
use super::sign::Signature;
use crate::outgoing::invalid;
use efc_common::Result;
use efc_common::source::amazon::{self, is_region};
use efc_common::source::{SourceKind, SourceSpec};
use http::{HeaderName, HeaderValue};

/// The text before and after the region in the host names of other vendors' S3 endpoints.
const VENDORS: [(&str, &str); 9] = [
    ("s3.", ".backblazeb2.com"),
    ("s3.", ".wasabisys.com"),
    ("s3.", ".scw.cloud"),
    ("s3.", ".io.cloud.ovh.net"),
    ("cos.", ".myqcloud.com"),
    ("obs.", ".myhuaweicloud.com"),
    (".compat.objectstorage.", ".oraclecloud.com"),
    ("", ".digitaloceanspaces.com"),
    ("", ".linodeobjects.com"),
];

/// The domains of Tencent, Huawei, Alibaba and Volcano Engine, which refuse a bucket in the path.
const WITHOUT_PATH_STYLE: [&str; 5] =
    [".myqcloud.com", ".myhuaweicloud.com", ".aliyuncs.com", ".volces.com", ".ivolces.com"];

/// Parses a boolean option.
pub(super) fn flag(spec: &SourceSpec, name: &str) -> Result<Option<bool>> {
    match spec.option(name) {
        None => Ok(None),
        Some("true") => Ok(Some(true)),
        Some("false") => Ok(Some(false)),
        Some(other) => Err(invalid(format!("{name}={other} must be true or false"))),
    }
}

/// Returns the headers for the options that set storage class and encryption.
pub(super) fn defaults(spec: &SourceSpec, dialect: Dialect) -> Result<Vec<(HeaderName, HeaderValue)>> {
    let key = spec.option("sse_kms_key");
    let sse = spec.option("sse").or(key.map(|_| dialect.pick("aws:kms", "KMS")));
    if let (Some(_), Some("AES256")) = (key, sse) {
        return Err(invalid("sse_kms_key requires KMS encryption: remove either it or sse=AES256".into()));
    }
    let class = dialect.pick("x-amz-storage-class", "x-oss-storage-class");
    let encryption = dialect.pick("x-amz-server-side-encryption", "x-oss-server-side-encryption");
    let kms = dialect.pick("x-amz-server-side-encryption-aws-kms-key-id", "x-oss-server-side-encryption-key-id");
    let given =
        [("storage_class", class, spec.option("storage_class")), ("sse", encryption, sse), ("sse_kms_key", kms, key)];
    let headers = given.into_iter().filter_map(|(option, header, value)| Some((option, header, value?)));
    headers
        .map(|(option, header, value)| match HeaderValue::from_str(value) {
            Ok(v) if !value.is_empty() => Ok((HeaderName::from_static(header), v)),
            _ => Err(invalid(format!("{option}={value} is not a valid HTTP header value"))),
        })
        .collect()
}

/// Checks that a bucket name can be part of a URL. Ceph uses names of the form `TENANT:BUCKET`.
pub(super) fn check_bucket(bucket: &str) -> Result<()> {
    let fits = (1..=255).contains(&bucket.len())
        && bucket.bytes().all(|b| b.is_ascii_alphanumeric() || b"-._:".contains(&b))
        && bucket.bytes().any(|b| b != b'.');
    if fits {
        Ok(())
    } else {
        Err(invalid(format!("`{bucket}` is not a bucket name: use letters, digits, `-` and `.`")))
    }
}

/// Splits an endpoint into its scheme, its `host[:port]` and its path. Absent parts are empty.
pub(super) fn split_endpoint(endpoint: &str) -> (&str, &str, &str) {
    let (scheme, rest) = endpoint.split_once("://").unwrap_or(("", endpoint));
    let (service, path) = rest.split_at(rest.find('/').unwrap_or(rest.len()));
    (scheme, service, path)
}

/// Returns the host without its port.
pub(super) fn host_name(service: &str) -> &str {
    match service.rsplit_once(':') {
        Some((host, port)) if port.bytes().all(|b| b.is_ascii_digit()) => host,
        _ => service,
    }
}

/// Returns the region in the host name of a known vendor's endpoint.
pub(super) fn region_in(dialect: Dialect, host: &str) -> Option<&str> {
    if dialect == Dialect::Oss {
        let dual_stack = host.strip_suffix(".oss.aliyuncs.com");
        let region = dual_stack.or_else(|| host.strip_prefix("oss-")?.split('.').next())?;
        return Some(region.strip_suffix("-internal").unwrap_or(region)).filter(|r| r.contains('-'));
    }
    // For example s3.REGION, s3-REGION, s3.dualstack.REGION, s3-fips.REGION or
    // vpce-1a.s3.REGION.vpce.
    if let Some(service) = host.strip_suffix(".amazonaws.com").or(host.strip_suffix(".amazonaws.com.cn")) {
        return service.split('.').map(|label| label.strip_prefix("s3-").unwrap_or(label)).rfind(|l| is_region(l));
    }
    VENDORS.iter().find_map(|(before, after)| {
        let rest = host.strip_suffix(after)?;
        let region = rest.rsplit('.').next()?;
        rest.strip_suffix(region)?.ends_with(before).then_some(region)
    })
}

/// Decides whether the bucket name goes in the URL's path instead of its host name.
pub(super) fn path_style(spec: &SourceSpec, scheme: &str, service: &str) -> Result<bool> {
    let name = host_name(service);
    match flag(spec, "path_style")? {
        Some(given) => Ok(given),
        // A bucket name cannot be prepended to `localhost` or an IP address.
        None if name == "localhost" || name.starts_with('[') || name.parse::<std::net::Ipv4Addr>().is_ok() => Ok(true),
        // A host name has no colon or underscore, and ignores case.
        None if spec.bucket.bytes().any(|b| b.is_ascii_uppercase() || b":_".contains(&b)) => Ok(true),
        None if spec.kind != SourceKind::S3 || spec.is_directory_bucket() => Ok(false),
        None if WITHOUT_PATH_STYLE.iter().any(|domain| name.ends_with(domain)) => Ok(false),
        // A wildcard certificate does not match a bucket name that contains a dot.
        None if scheme == "https" && spec.bucket.contains('.') => Ok(true),
        // Amazon's endpoints for FIPS have no path style.
        None => Ok(amazon::parse_endpoint(&spec.endpoint).is_none() && spec.option("endpoint").is_some()),
    }
}

/// Chooses the signature algorithm and its region. `service` is the endpoint's `host[:port]`.
pub(super) fn signature(spec: &SourceSpec, dialect: Dialect, service: &str) -> Result<Signature> {
    let name = host_name(service);
    let sig = spec.option("sig").unwrap_or("v4");
    match (dialect, sig) {
        (Dialect::S3, "v4") => {
            // Many other vendors imitate Amazon's names, but a private host may do so by accident.
            // This guess therefore ranks below the environment, which sets the option.
            let guess = name.strip_prefix("s3.").and_then(|rest| rest.split('.').next()).filter(|l| is_region(l));
            let region = spec.option("region").or(region_in(dialect, name)).or(guess).unwrap_or("us-east-1");
            let region = region.to_string();
            Ok(if spec.is_directory_bucket() { Signature::S3Express { region } } else { Signature::S3 { region } })
        }
        (Dialect::Oss, "v1") => Ok(Signature::OssV1),
        (Dialect::Oss, "v4") => {
            let region = spec.option("region").map(|r| r.trim_start_matches("oss-")).or(region_in(dialect, name));
            let region = region.ok_or_else(|| {
                invalid(
                    "OSS signature v4 needs the bucket's region: set region= (for example cn-hangzhou), or sig=v1"
                        .into(),
                )
            })?;
            Ok(Signature::OssV4 { region: region.to_string() })
        }
        (Dialect::S3, other) => Err(invalid(format!("sig={other} is not supported for s3://: use v4"))),
        (_, other) => Err(invalid(format!("sig={other} is unknown: use v4 or v1"))),
    }
}
