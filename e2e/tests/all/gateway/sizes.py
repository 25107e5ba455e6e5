"""Sends a gateway requests that name large sizes, and watches its memory."""

import base64
import concurrent.futures
import hashlib
import http.client
import os
import pathlib
import random
import re
import unittest
import zlib

import botocore.auth
import botocore.awsrequest
import botocore.credentials

GATEWAY, PROCESS = os.environ["GATEWAY"], pathlib.Path("/proc", os.environ["PID"])
MIB = 1 << 20
UNSIGNED, SIGNED = "STREAMING-UNSIGNED-PAYLOAD-TRAILER", "STREAMING-AWS4-HMAC-SHA256-PAYLOAD"


def peak():
    return int(re.search(r"VmHWM:\s*(\d+)", (PROCESS / "status").read_text())[1]) << 10


def send(method, path, headers=(), pieces=()):
    """Returns the status and the body of the answer. The gateway may close the connection before it has all pieces."""
    link = http.client.HTTPConnection(GATEWAY, timeout=120)
    link.putrequest(method, path, skip_accept_encoding=True)
    for header in [*headers, ("Content-Length", sum(map(len, pieces)))]:
        link.putheader(*header)
    try:
        link.endheaders(pieces)
    except ConnectionError:
        pass
    answer = link.getresponse()
    return answer.status, answer.read()


def send_chunks(method, path, payload, chunks):
    """Sends an aws-chunked body. Each chunk is a list of pieces."""
    signer = botocore.auth.S3SigV4Auth(botocore.credentials.Credentials("any", "efc"), "s3", "us-east-1")
    signer.payload = lambda _: payload
    headers = {"X-Amz-Decoded-Content-Length": str(sum(len(piece) for chunk in chunks for piece in chunk))}
    if payload == UNSIGNED:
        headers["X-Amz-Trailer"] = "x-amz-checksum-crc32"
    request = botocore.awsrequest.AWSRequest(method, f"http://{GATEWAY}{path}", headers)
    signer.add_auth(request)
    signature, pieces, crc = request.headers["Authorization"][-64:], [], 0
    for chunk in [*chunks, []]:
        digest, line = hashlib.sha256(), "%x" % sum(map(len, chunk))
        for piece in chunk:
            digest.update(piece)
            crc = zlib.crc32(piece, crc)
        if payload == SIGNED:
            parts = [request.context["timestamp"], signer.credential_scope(request), signature, hashlib.sha256().hexdigest(), digest.hexdigest()]
            signature = signer.signature("\n".join(["AWS4-HMAC-SHA256-PAYLOAD", *parts]), request)
            line += f";chunk-signature={signature}"
        pieces += [f"{line}\r\n".encode(), *chunk, b"\r\n"]
    if payload == UNSIGNED:
        pieces[-1] = b"x-amz-checksum-crc32:%s\r\n\r\n" % base64.b64encode(crc.to_bytes(4, "big"))
    return send(method, path, request.headers.items(), pieces)[0]


class Sizes(unittest.TestCase):
    def setUp(self):
        self.assertEqual(send("PUT", "/data/first")[0], 200)
        (PROCESS / "clear_refs").write_text("5")
        self.before = peak()

    def tearDown(self):
        self.assertLess((peak() - self.before) // MIB, 96)

    def test_chunks_arrive_as_they_were_sent(self):
        chunks = [[random.randbytes(size)] for size in [1, 65536, 65537, 2 * MIB, 3 * MIB + 1, 7]]
        for payload in [UNSIGNED, SIGNED]:
            self.assertEqual(send_chunks("PUT", f"/data/{payload}", payload, chunks), 200)
            self.assertTrue(send("GET", f"/data/{payload}")[1] == b"".join(chunk[0] for chunk in chunks))

    def test_one_large_chunk(self):
        chunks = [[bytes(MIB)] * 128]
        calls = [("PUT", "/data/large", UNSIGNED), ("PUT", "/data/large", SIGNED), ("POST", "/data?delete", UNSIGNED)]
        self.assertEqual([send_chunks(*call, chunks) for call in calls], [200, 400, 400])

    def test_many_documents(self):
        def complete(_):
            return send("POST", "/data/f?uploadId=1", pieces=[b"<CompleteMultipartUpload>", b"<Part/>" * 500_000, b"</CompleteMultipartUpload>"])[0]

        with concurrent.futures.ThreadPoolExecutor(8) as pool:
            self.assertEqual(set(pool.map(complete, range(8))), {400})

    def test_a_long_list_of_tags(self):
        tags = [b"<Tagging><TagSet>", b"<Tag/>" * 3_000_000, b"</TagSet></Tagging>"]
        self.assertEqual(send("PUT", "/data/first?tagging", pieces=tags)[0], 400)

    def test_the_longest_valid_document(self):
        part = b"<Part><PartNumber>1</PartNumber><ETag>%s</ETag><ChecksumSHA256>%s</ChecksumSHA256></Part>" % (b"0" * 44, b"0" * 44)
        self.assertIn(b"NoSuchUpload", send("POST", "/data/f?uploadId=1", pieces=[b"<CompleteMultipartUpload>", part * 10_000, b"</CompleteMultipartUpload>"])[1])

    def test_a_form_behind_another_content_type(self):
        types = [("Content-Type", b"\xff"), ("Content-Type", "multipart/form-data; boundary=b")]
        start = b'--b\r\nContent-Disposition: form-data; name="key"\r\n\r\nf\r\n--b\r\nContent-Disposition: form-data; name="file"; filename="f"\r\nContent-Type: a/b\r\n\r\n'
        self.assertEqual(send("POST", "/data", types, [start, *[bytes(MIB)] * 128, b"\r\n--b--\r\n"])[0], 501)

    def test_headers(self):
        signer = botocore.auth.S3SigV4Auth(botocore.credentials.Credentials("any", "wrong"), "s3", "us-east-1")
        request = botocore.awsrequest.AWSRequest("GET", f"http://{GATEWAY}/data/first", {"a": "x" * 15_000})
        signer.add_auth(request)
        headers = [(name, value.replace("SignedHeaders=", "SignedHeaders=" + "a;" * 8_000)) for name, value in request.headers.items()]
        self.assertEqual([send("GET", "/data/first", one)[0] for one in [headers, [("a", "x" * 40_000)]]], [400, 431])


if __name__ == "__main__":
    unittest.main()
