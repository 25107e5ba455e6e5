//! Fuzzes the parsers of what an object store answers.

use super::client::Dialect;
use super::delete::DeleteResultParser;
use super::multipart::UploadsPage;
use super::version::{Version, key_of, parse_locator};
use super::{azure, directory, error, google, head_version, history, list, metadata, read, subtree};
use crate::names;
use efc_samples::fuzz;
use http::{HeaderMap, HeaderName, HeaderValue};

const S3: &str = "<ListBucketResult><EncodingType>url</EncodingType><IsTruncated>true</IsTruncated>\
    <NextContinuationToken>a&amp;b</NextContinuationToken><Contents><Key>d/a+b%2F%FF</Key>\
    <LastModified>2026-01-01T00:00:01.500Z</LastModified><ETag>&quot;a&#34;</ETag><Type>Symlink</Type><Size>12</Size>\
    </Contents><CommonPrefixes><Prefix>d/e/</Prefix></CommonPrefixes></ListBucketResult>";
const VERSIONS: &str = "<ListVersionsResult><IsTruncated>true</IsTruncated><NextKeyMarker>d/a</NextKeyMarker>\
    <NextVersionIdMarker>2</NextVersionIdMarker><Version><Key>d/a</Key><VersionId>1</VersionId>\
    <LastModified>2026-01-01T00:00:01Z</LastModified><ETag>a</ETag><Size>12</Size></Version></ListVersionsResult>";
const AZURE: &str = "<EnumerationResults><Blobs><Blob><Name>d/a</Name><Properties><Etag>0x1</Etag>\
    <Last-Modified>Thu, 01 Jan 2026 00:00:01 GMT</Last-Modified><Content-Length>1</Content-Length></Properties></Blob>\
    <BlobPrefix><Name>d/e/</Name></BlobPrefix></Blobs><NextMarker>m</NextMarker></EnumerationResults>";
const GOOGLE: &str = r#"{"items":[{"name":"d/a","size":"1","generation":"7","updated":"2026-01-01T00:00:01Z"}],
    "prefixes":["d/e/"],"nextPageToken":"t"}"#;
const UPLOADS: &str = "<ListMultipartUploadsResult><EncodingType>url</EncodingType><IsTruncated>true</IsTruncated>\
    <NextKeyMarker>d%2Fa</NextKeyMarker><NextUploadIdMarker>1</NextUploadIdMarker><Upload><Key>d/a</Key>\
    <UploadId>1</UploadId><Initiated>2026-01-01T00:00:01Z</Initiated></Upload></ListMultipartUploadsResult>";
const DELETED: &str = "<DeleteResult><Deleted><Key>a</Key></Deleted>\
    <Error><Key>b</Key><Code>AccessDenied</Code><Message>m</Message></Error></DeleteResult>";
const ERROR: &str = "<Error><Code>NoSuchKey</Code><Message>m</Message><Region>r</Region></Error>";
const HEADERS: &str = "content-length:12\netag:\"a\"\nlast-modified:Thu, 01 Jan 2026 00:00:01 GMT\n\
    content-range:bytes 0-9/12\nx-amz-meta-mode:33188\nx-amz-meta-uid:1\nx-amz-meta-mtime:-1.5\n\
    x-ms-meta-atime:1.25\nx-amz-meta-xattr:%7B%22user.a%22%3A%22YQ%3D%3D%22%7D";

#[test]
fn fuzz_bucket_documents() {
    fuzz(&[S3, VERSIONS, AZURE, GOOGLE, UPLOADS, DELETED, ERROR], |bytes| {
        let text = String::from_utf8_lossy(bytes);
        let listings = || {
            let of_google = serde_json::from_slice(bytes).ok().and_then(|page| google::listing(page).ok());
            [list::parse(bytes).ok(), azure::parse_list(&text).ok(), of_google].into_iter().flatten()
        };
        for page in listings().map(|listing| directory::page(b"d/", listing, Default::default())) {
            assert!(page.entries.iter().all(|entry| !matches!(&entry.name[..], b"" | b"." | b"..")
                && !entry.name.iter().any(|b| b"/\0".contains(b))));
        }
        for listing in listings() {
            _ = subtree::page(b"d/", listing, true);
        }
        _ = history::search(&text, b"d/a", &Version { size: 12, mtime_secs: 1_767_225_601, etag: b"a".into() });
        let mut uploads = UploadsPage::default();
        let mut deleted = DeleteResultParser::default();
        _ = list::each_element(&text, |element| {
            if let list::Element::End(path, value) = element {
                uploads.end(path, value.into());
                deleted.end(path, value.into());
            }
            Ok(())
        });
        _ = (uploads.finish(), error::Document::parse(bytes));
    });
}

#[test]
fn fuzz_bucket_headers() {
    fuzz(&[HEADERS, "%efc-a%2F"], |bytes| {
        let fields = bytes.split(|b| *b == b'\n').filter_map(|line| {
            let (name, value) = line.split_at(line.iter().position(|b| *b == b':')?);
            Some((HeaderName::from_bytes(name).ok()?, HeaderValue::from_bytes(&value[1..]).ok()?))
        });
        let headers = HeaderMap::from_iter(fields);
        for dialect in [Dialect::S3, Dialect::Oss, Dialect::Azure] {
            let found = metadata::read(dialect, &headers);
            _ = (found.xattrs(), metadata::headers(dialect, &found));
        }
        _ = (head_version(&headers), headers.values().filter_map(|v| read::content_range(v.to_str().ok()?)).count());
        _ = (Version::decode(bytes), directory::Cursor::decode(bytes), key_of(bytes), parse_locator(bytes));
        _ = (names::decode(bytes), names::encode(bytes, true));
    });
}
