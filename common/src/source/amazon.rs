//! The names of Amazon S3's own endpoints (docs.aws.amazon.com/general/latest/gr/s3.html).

/// The first labels of the endpoints that serve all general purpose buckets of a region.
const SERVICES: [&str; 4] = ["s3", "s3.dualstack", "s3-fips", "s3-fips.dualstack"];

/// Returns whether `label` has the form of Amazon's regions, such as `eu-west-1`.
pub fn is_region(label: &str) -> bool {
    let (place, number) = label.rsplit_once('-').unwrap_or_default();
    let is_word = |word: &str| !word.is_empty() && word.bytes().all(|b| b.is_ascii_lowercase());
    number.parse::<u8>().is_ok() && place.contains('-') && place.split('-').all(is_word)
}

/// Returns the URL of a `service`, such as `s3` or `s3-fips`, in a `region`.
pub fn endpoint(service: &str, region: &str) -> String {
    let china = if region.starts_with("cn-") { ".cn" } else { "" };
    format!("https://{service}.{region}.amazonaws.com{china}")
}

/// Returns the service and the region of a public endpoint for general purpose buckets. Customers
/// control many other hosts below `amazonaws.com`, so this accepts only the exact forms.
pub fn parse_endpoint(url: &str) -> Option<(&str, &str)> {
    if url == "https://s3.amazonaws.com" {
        return Some(("s3", "us-east-1"));
    }
    let (labels, _) = url.strip_prefix("https://")?.split_once(".amazonaws.com")?;
    let (service, region) = labels.rsplit_once('.')?;
    let is_exact = SERVICES.contains(&service) && is_region(region) && endpoint(service, region) == url;
    is_exact.then_some((service, region))
}

/// Returns the same URL for all public endpoints of a partition, in which a bucket's name is
/// unique.
pub(super) fn partition_of(url: &str) -> Option<String> {
    let (_, region) = parse_endpoint(url)?;
    let first_region = match region {
        _ if region.starts_with("cn-") => "cn-north-1",
        _ if region.starts_with("us-gov-") => "us-gov-west-1",
        _ => "us-east-1",
    };
    Some(endpoint("s3", first_region))
}

/// Returns the zone of a directory bucket (S3 Express), whose name is `NAME--ZONE--x-s3`.
pub fn zone_of_bucket(bucket: &str) -> Option<&str> {
    let (_, zone) = bucket.strip_suffix("--x-s3")?.rsplit_once("--")?;
    zone.bytes().all(|b| b.is_ascii_alphanumeric() || b == b'-').then_some(zone)
}

#[cfg(test)]
mod tests {
    use crate::source::{SecretRef, SourceSpec};

    fn spec(url: &str, endpoint: &str) -> SourceSpec {
        SourceSpec::parse(url, [("endpoint".into(), endpoint.into())].into(), SecretRef::Env).expect(endpoint)
    }

    #[test]
    fn a_bucket_has_one_id_at_all_endpoints_of_its_cloud() {
        let id = |endpoint| spec("s3://b", endpoint).id();
        let usual = id("s3.us-east-1.amazonaws.com");
        for same in ["s3.amazonaws.com", "s3.eu-west-1.amazonaws.com", "s3-fips.dualstack.us-east-2.amazonaws.com"] {
            assert_eq!(id(same), usual, "{same}");
        }
        for other in [
            "s3.cn-north-1.amazonaws.com.cn",
            "s3.us-gov-west-1.amazonaws.com",
            "http://s3.us-east-1.amazonaws.com",
            "s3.us-east-1.amazonaws.com/mine",
            "s3.us-east-1.amazonaws.com.example.org",
            "mine.s3.us-east-1.amazonaws.com",
        ] {
            assert_ne!(id(other), usual, "{other}");
        }
        let [public, internal] =
            ["oss-cn-x.aliyuncs.com", "oss-cn-x-internal.aliyuncs.com"].map(|at| spec("oss://b", at));
        assert_eq!(public.id(), internal.id());
    }
}
