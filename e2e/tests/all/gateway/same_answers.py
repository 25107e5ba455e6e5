"""Sends the same S3 calls to MinIO and to gateways, and compares the answers.

    same_answers.py http://MINIO/BUCKET directory=http://GATEWAY/BUCKET bucket=http://GATEWAY/BUCKET

The word before a gateway says what its dataset is. All buckets must be empty, and end up empty.
MinIO's key is in AWS_ACCESS_KEY_ID and AWS_SECRET_ACCESS_KEY. The gateways must have no keys.
"""

import base64
import datetime
import hashlib
import os
import random
import re
import sys
import zlib

import boto3
import botocore.config
import botocore.exceptions
import requests

# The differences that we want, and why. Each pattern must occur in a line of the form
# `KIND: CALL: FIELD: MINIO'S VALUE -> THE GATEWAY'S VALUE`.
DELIBERATE = {
    r"put below a key: Status: 200 -> 409 PathConflict": "A path cannot be a file and a directory.",
    r"put data into a directory: Status: 200 -> 400 InvalidArgument": "A directory holds no data.",
    r'^directory: form of an ETag: .* -> "\w+-1"': "A directory knows no MD5s.",
    r"^directory: .*copy onto itself.*ETag: that of .* -> that of": "A new file has a new ETag.",
    r'^directory: form of a joined ETag: Text: "\w+-2" -> "\w+-1"': "The parts become one ordinary file.",
    r"of (joined|pieced|plain): \S*ChecksumCRC64NVME: None -> ": "Amazon S3 gives an upload this checksum by default.",
    r"400 XAmzContentChecksumMismatch -> 400 BadDigest": "Amazon S3 uses this code.",
    r"complete with no parts .* 400 InvalidRequest -> 400 MalformedXML": "Amazon S3 uses this code.",
    r"abort again .* 204 -> 404 NoSuchUpload": "Amazon documents this error.",
    r"copy if same, with an old time: Status: 412 \w+ -> 200": "The ETag decides, as in RFC 9110.",
    r"copy kept: ExpiresString: None -> Fri": "MinIO loses this header in a copy.",
    r"copy part beyond the end .* 400 InvalidArgument -> 416 InvalidRange": "Ceph's s3-tests expect this code.",
}

KEY = os.environ["AWS_ACCESS_KEY_ID"], os.environ["AWS_SECRET_ACCESS_KEY"]
for variable in [name for name in os.environ if name.startswith("AWS_")]:
    del os.environ[variable]
SMALL, LARGE = b"0123456789" * 10, random.Random(0).randbytes(5 << 20)
PAST, OTHER_ETAG = datetime.datetime(2001, 1, 1), '"' + "0" * 32 + '"'
DESCRIBED = {
    "ContentType": "text/csv; charset=utf-8",
    "ContentEncoding": "br",
    "ContentLanguage": "de",
    "ContentDisposition": 'attachment; filename="a b.csv"',
    "CacheControl": "max-age=60",
    "Expires": datetime.datetime(2100, 1, 1),
    "Metadata": {"colour": "dark red", "Mixed-Case": "A=b, c"},
}
# Each server chooses these values, so only their presence counts.
OPAQUE = re.compile(r"(LastModified|Initiated|Token|UploadId|UploadIdMarker|Location|Owner|Initiator|RequestId)$")


def encoded(digest):
    return base64.b64encode(digest).decode()


def crc32(data):
    return encoded(zlib.crc32(data).to_bytes(4, "big"))


class Server:
    """Makes calls, and keeps each answer as a flat table of fields."""

    def __init__(self, url, key):
        endpoint, self.bucket = url.rsplit("/", 1)
        self.answers, self.etags = {}, {}
        checksums = dict.fromkeys(["request_checksum_calculation", "response_checksum_validation"], "when_required")
        config = botocore.config.Config(signature_version="s3v4", retries={"total_max_attempts": 1}, **checksums)
        self.s3 = boto3.Session(*key).client("s3", "us-east-1", endpoint_url=endpoint, config=config)
        assert not self.s3.list_objects_v2(Bucket=self.bucket)["KeyCount"], f"{url} is not empty"

    def __call__(self, name, operation, key=None, **arguments):
        try:
            answer = getattr(self.s3, operation)(**{"Bucket": self.bucket} | ({"Key": key} if key else {}) | arguments)
        except botocore.exceptions.ClientError as error:
            answer = {"Code": error.response["Error"]["Code"], "ResponseMetadata": error.response["ResponseMetadata"]}
        about = answer.pop("ResponseMetadata")
        answer["Status"] = f"{about['HTTPStatusCode']} {answer.pop('Code', '')}".strip()
        if about["HTTPStatusCode"] >= 400:
            answer["RequestId"] = about.get("RequestId")
        if not answer.get("IsTruncated"):
            answer = {field: value for field, value in answer.items() if not field.startswith("Next")}
        if answer.get("ContentType") == "binary/octet-stream":  # Both names mean an unknown type.
            answer["ContentType"] = "application/octet-stream"
        if "Body" in answer:
            answer["Body"] = answer["Body"].read()
        self.note(name, answer, key)
        return answer

    def note(self, name, answer, key=None):
        assert name not in self.answers, name
        self.answers[name] = dict(self.fields(name, "", answer, key))

    def fields(self, call, path, value, key):
        if value in (None, "") or path == "Expires":  # `ExpiresString` has the same header.
            return
        if OPAQUE.search(path):
            yield path, "present"
        elif isinstance(value, (dict, list)):
            key = value.get("Key", key) if isinstance(value, dict) else key
            for name, inner in value.items() if isinstance(value, dict) else enumerate(value):
                yield from self.fields(call, f"{path}.{name}".lstrip("."), inner, key)
        elif path.endswith("ETag"):
            # ETags may differ between servers, but must change at the same calls.
            yield path, f"that of `{self.etags.setdefault((key, value), call)}`"
        elif isinstance(value, bytes) and len(value) > 100:
            yield path, f"{len(value)} bytes with the CRC {crc32(value)}"
        else:
            yield path, "BUCKET" if value == self.bucket else repr(value) if isinstance(value, bytes) else str(value)

    def read(self, name, key, **arguments):
        self(f"head {name}", "head_object", key, **arguments)
        return self(f"get {name}", "get_object", key, **arguments)

    def source(self, key):
        return {"Bucket": self.bucket, "Key": key}


def conditions(read):
    """Returns the conditions that are worth trying on the object that was `read`."""
    etag, time = read["ETag"], read["LastModified"]
    return {
        "if same": {"IfMatch": etag},
        "if other": {"IfMatch": OTHER_ETAG},
        "unless same": {"IfNoneMatch": etag},
        "unless other": {"IfNoneMatch": OTHER_ETAG},
        "if changed since long ago": {"IfModifiedSince": PAST},
        "if changed since then": {"IfModifiedSince": time},
        "unless changed since long ago": {"IfUnmodifiedSince": PAST},
        "unless changed since then": {"IfUnmodifiedSince": time},
        "if same, with an old time": {"IfMatch": etag, "IfUnmodifiedSince": PAST},
    }


def objects(s):
    s("head bucket", "head_bucket")
    s("get from no bucket", "get_object", "a", Bucket="absent")
    s.read("absent", "absent")
    s.note("form of an ETag", {"Text": s("put plain", "put_object", "plain", Body=SMALL, ContentType="text/plain")["ETag"]})
    for name, condition in conditions(s.read("plain", "plain")).items():
        s.read(name, "plain", **condition)
    for span in ["0-0", "5-14", "90-", "-7", "-500", "95-500", "100-", "-0"]:
        s.read(f"range {span}", "plain", Range=f"bytes={span}")
    s("get tags", "get_object_tagging", "plain")
    s("get tags of absent", "get_object_tagging", "absent")
    for key, arguments in {
        "described": DESCRIBED | {"Body": SMALL},
        "untyped": {"Body": SMALL},
        "empty": {"ContentType": "text/plain"},
        "odd/ü +%41&?#=.txt": {"Body": b"odd", "ContentType": "text/plain"},
    }.items():
        s(f"put {key}", "put_object", key, **arguments)
        s.read(key, key)
    s("get range of empty", "get_object", "empty", Range="bytes=0-0")
    wishes = {f"Response{name}": "wish" for name in DESCRIBED if name.startswith("C")}
    s("get with other headers", "get_object", "described", **wishes)
    s("put below a key", "put_object", "untyped/below", Body=SMALL)
    s("delete below a key", "delete_object", "untyped/below")
    s("put data into a directory", "put_object", "full/", Body=SMALL)
    s("delete a directory", "delete_object", "full/")


def overwrites(s):
    etag = s("create", "put_object", "turns", Body=b"1", IfNoneMatch="*", **DESCRIBED)["ETag"]
    s("create again", "put_object", "turns", Body=b"2", IfNoneMatch="*")
    s("replace if other", "put_object", "turns", Body=b"3", IfMatch=OTHER_ETAG)
    s("replace if same", "put_object", "turns", Body=b"4", IfMatch=etag, ContentType="text/plain")
    s("replace if stale", "put_object", "turns", Body=b"5", IfMatch=etag)
    s.read("replaced", "turns")


def checksums(s):
    for name, digest in {
        "ContentMD5": lambda data: encoded(hashlib.md5(data).digest()),
        "ChecksumCRC32": crc32,
        "ChecksumSHA1": lambda data: encoded(hashlib.sha1(data).digest()),
        "ChecksumSHA256": lambda data: encoded(hashlib.sha256(data).digest()),
    }.items():
        key = f"sums/{name}"
        s(f"put {name}", "put_object", key, Body=SMALL, ContentType="text/plain", **{name: digest(SMALL)})
        s(f"put wrong {name}", "put_object", key, Body=b"damaged", **{name: digest(SMALL)})
        s.read(name, key, ChecksumMode="ENABLED")
    s("put malformed MD5", "put_object", key, Body=SMALL, ContentMD5="AAAA")
    s.read("without asking for the checksum", key)
    s("get range with checksum", "get_object", key, ChecksumMode="ENABLED", Range="bytes=1-2")
    s("put without checksum", "put_object", key, Body=b"new", ContentType="text/plain")
    s.read("no stale checksum", key, ChecksumMode="ENABLED")


def copies(s):
    other = {"ContentType": "text/html", "Metadata": {"new": "yes"}}
    for name, arguments in {"kept": other, "replaced": other | {"MetadataDirective": "REPLACE"}}.items():
        s(f"copy {name}", "copy_object", f"copies/{name}", CopySource=s.source("described"), **arguments)
        s.read(f"copy {name}", f"copies/{name}")
        s(f"copy onto itself, {name}", "copy_object", "copies/kept", CopySource=s.source("copies/kept"), **arguments)
    s("get copy onto itself", "get_object", "copies/kept")
    s("copy odd name", "copy_object", "copies/odd", CopySource=s.source("odd/ü +%41&?#=.txt"))
    s("copy absent", "copy_object", "copies/none", CopySource=s.source("absent"))
    for name, condition in conditions(s("head original", "head_object", "plain")).items():
        condition = {f"CopySource{field}": value for field, value in condition.items()}
        s(f"copy {name}", "copy_object", f"copies/{name}", CopySource=s.source("plain"), **condition)
        s(f"delete copy {name}", "delete_object", f"copies/{name}")


def listings(s):
    for key in ["a-b", "a.b", "a/1", "a/2", "a/x/1", "a0", "b c+d", "b/ü", "c-1-x", "c-2", "d/"]:
        s(f"put list/{key}", "put_object", f"list/{key}", Body=b"" if key.endswith("/") else key.encode())
    for version, operation, after in [("V1", "list_objects", "Marker"), ("V2", "list_objects_v2", "StartAfter")]:
        for prefix, delimiter in [("", ""), ("", "/"), ("", "-"), ("a", ""), ("a", "/"), ("a/", "/"), ("d/", "/"), ("z/", "")]:
            s(f"list {version} of `{prefix}` by `{delimiter}`", operation, Prefix=f"list/{prefix}", Delimiter=delimiter)
        for start in ["a/1", "a/11", "b", "z"]:
            s(f"list {version} after {start}", operation, Prefix="list/", **{after: f"list/{start}"})
        s(f"list {version} of no bucket", operation, Bucket="absent")
        s(f"list {version} without keys", operation, Prefix="list/", MaxKeys=0)
        for delimiter in ["", "/"]:
            pages = s.s3.get_paginator(operation).paginate(Bucket=s.bucket, Prefix="list/", Delimiter=delimiter, MaxKeys=3)
            for number, page in enumerate(pages):
                # MinIO hides its own state in the markers.
                shown = {name: page.get(name) for name in ["Contents", "CommonPrefixes", "IsTruncated", "KeyCount"]}
                s.note(f"list {version} by `{delimiter}`, page {number}", shown)
    s("list V2 with owners", "list_objects_v2", Prefix="list/a/", FetchOwner=True)


def begin(s, key, bodies, **arguments):
    """Uploads parts. Returns a function for further calls on the upload, and the parts."""
    upload, sums = s(f"begin {key}", "create_multipart_upload", key, **arguments)["UploadId"], arguments.get("ChecksumAlgorithm")
    call = lambda name, operation, **more: s(f"{name} of {key}", operation, key, UploadId=upload, **more)
    parts = []
    for number, body in bodies.items():
        stated = {"ChecksumCRC32": crc32(body)} if sums else {}
        etag = call(f"part {number}", "upload_part", PartNumber=number, Body=body, **stated)["ETag"]
        parts.append({"PartNumber": number, "ETag": etag} | stated)
    return call, parts


def complete(call, name, parts, **arguments):
    return call(name, "complete_multipart_upload", MultipartUpload={"Parts": parts}, **arguments)


def uploads(s):
    call, (first, unused, last) = begin(s, "joined", {1: LARGE, 3: b"unused", 7: b"old"}, **DESCRIBED)
    newer = last | {"ETag": call("part 7 again", "upload_part", PartNumber=7, Body=b"end")["ETag"]}
    call("part 10001", "upload_part", PartNumber=10001, Body=b"x")
    call("first parts", "list_parts", MaxParts=2, PartNumberMarker=0)
    call("later parts", "list_parts", MaxParts=2, PartNumberMarker=3)
    s("uploads", "list_multipart_uploads", Prefix="joined", MaxUploads=100)
    s.read("unfinished", "joined")
    for name, parts in {
        "no": [],
        "unordered": [newer, first],
        "replaced": [first, last],
        "absent": [first, newer | {"PartNumber": 8}],
        "small": [first, unused, newer],
    }.items():
        complete(call, f"complete with {name} parts", parts)
    s.note("form of a joined ETag", {"Text": complete(call, "complete", [first, newer])["ETag"]})
    complete(call, "complete again", [first, newer])
    call("parts after the end", "list_parts")
    s.read("joined", "joined")
    s("get across parts", "get_object", "joined", Range=f"bytes={len(LARGE) - 2}-")

    call, parts = begin(s, "pieced", {}, ContentType="text/plain")
    copy = lambda name, number, key, **more: call(name, "upload_part_copy", PartNumber=number, CopySource=s.source(key), **more)
    for number, (key, more) in enumerate([("joined", {}), ("plain", {"CopySourceRange": "bytes=3-12"})], 1):
        parts.append({"PartNumber": number, "ETag": copy(f"copy part {number}", number, key, **more)["CopyPartResult"]["ETag"]})
    copy("copy part beyond the end", 3, "plain", CopySourceRange="bytes=90-100")
    copy("copy part if other", 3, "plain", CopySourceIfMatch=OTHER_ETAG)
    copy("copy absent part", 3, "absent")
    complete(call, "complete", parts)
    s.read("pieced", "pieced")

    call, parts = begin(s, "summed", {1: LARGE, 2: SMALL}, ContentType="text/plain", ChecksumAlgorithm="CRC32")
    call("damaged part", "upload_part", PartNumber=3, Body=b"damaged", ChecksumCRC32=crc32(SMALL))
    complete(call, "complete", parts)
    s.read("summed", "summed", ChecksumMode="ENABLED")

    call, parts = begin(s, "plain", {1: b"never"})
    complete(call, "complete unless there", parts, IfNoneMatch="*")
    call("abort", "abort_multipart_upload")
    call("abort again", "abort_multipart_upload")
    call("part after abort", "upload_part", PartNumber=2, Body=b"late")
    complete(call, "complete after abort", parts)
    s("no uploads", "list_multipart_uploads", Prefix="plain", MaxUploads=100)
    s("get after abort", "get_object", "plain")


def presigned(s):
    def send(name, method, change=str, seconds=60, **arguments):
        url = s.s3.generate_presigned_url(f"{method}_object", {"Bucket": s.bucket, "Key": "signed ü"}, seconds)
        answer = requests.request(method, change(url), timeout=60, **arguments)
        fields = {name: answer.headers.get(name) for name in ["ETag", "Content-Type", "Content-Range"]} | {"Body": answer.content}
        status = " ".join([str(answer.status_code), *re.findall("<Code>(.*?)<", answer.text)])
        s.note(f"presigned {name}", {"Status": status} | (fields if answer.ok else {}), "signed ü")

    send("put", "put", data=SMALL, headers={"Content-Type": "text/plain"})
    send("get", "get")
    send("head", "head")
    send("range", "get", headers={"Range": "bytes=1-3"})
    send("for another key", "get", lambda url: url.replace("/signed", "/forged"))
    send("with a longer life", "get", lambda url: url.replace("Expires=60", "Expires=61"))
    send("for eight days", "get", seconds=8 * 86400)
    send("delete", "delete")
    send("get deleted", "get")


def deletions(s):
    s("delete", "delete_object", "list/a/x/1")
    s("delete again", "delete_object", "list/a/x/1")
    s("delete a prefix", "delete_object", "list/a")
    s("list after delete", "list_objects_v2", Prefix="list/a/", Delimiter="/")
    s("delete several", "delete_objects", Delete={"Objects": [{"Key": key} for key in ["plain", "absent", "list/a/1"]]})
    rest = [{"Key": found["Key"]} for found in s.s3.list_objects_v2(Bucket=s.bucket)["Contents"]]
    s("delete quietly", "delete_objects", Delete={"Objects": rest, "Quiet": True})
    s("list nothing", "list_objects_v2")


def answers(server):
    for calls in [objects, overwrites, checksums, copies, listings, uploads, presigned, deletions]:
        calls(server)
    return server.answers


def differences(kind, expected, found):
    for call in expected | found:
        left, right = expected.get(call, {}), found.get(call, {})
        for field in left | right if left.get("Status") == right.get("Status") else ["Status"]:
            # Our MinIO seldom names the type of a checksum.
            if left.get(field) != right.get(field) and (field in left or not field.endswith("ChecksumType")):
                yield f"{kind}: {call}: {field}: {left.get(field)} -> {right.get(field)}"


def main(minio, *gateways):
    reference = Server(minio, KEY)
    # MinIO closes the connection without notice after it has refused a conditional completion.
    reference.s3.meta.events.register("after-call.s3.CompleteMultipartUpload", lambda **_: reference.s3.close())
    expected, lines = answers(reference), []
    # MinIO forgets a finished upload. Amazon S3 repeats its answer, and so must a gateway.
    expected["complete again of joined"] = expected["complete of joined"]
    gateways = dict(gateway.split("=", 1) for gateway in gateways)
    for kind, url in gateways.items():
        lines += differences(kind, expected, answers(Server(url, ("any", "efc"))))
    faults = [line for line in lines if not any(re.search(pattern, line) for pattern in DELIBERATE)]
    for pattern in DELIBERATE:
        # A pattern holds for every kind, unless it starts with one.
        for kind in [kind for kind in gateways if not pattern.startswith("^") or pattern.startswith(f"^{kind}")]:
            if not any(line.startswith(kind) and re.search(pattern, line) for line in lines):
                faults.append(f"{kind}: this listed difference no longer occurs: {pattern}")
    print(f"{len(expected)} answers, {len(faults)} faults (MinIO -> gateway)", *faults, sep="\n", file=sys.stderr)
    return bool(faults)


if __name__ == "__main__":
    sys.exit(main(*sys.argv[1:]))
