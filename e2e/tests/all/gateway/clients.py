"""Drives gateways with real clients. The Rust tests beside this file start them, and name them in the environment."""

import base64
import concurrent.futures
import hashlib
import io
import os
import pathlib
import random
import subprocess
import tempfile
import time
import unittest
import zlib

import boto3
import botocore.config
import botocore.exceptions
import requests

GATEWAY, KIND, TOOLS = os.environ["GATEWAY"], os.environ.get("KIND"), pathlib.Path(os.environ["TOOLS"])
MOUNT, SECRETS = pathlib.Path(os.environ.get("MOUNT", "")), pathlib.Path(os.environ.get("SECRETS", ""))
MIB = 1 << 20
for name in [name for name in os.environ if name.startswith("AWS_") or name.endswith("_CA_BUNDLE")]:
    del os.environ[name]


def client(url=f"http://{GATEWAY}", key=("any", "efc"), read_timeout=60, **more):
    config = botocore.config.Config(signature_version="s3v4", read_timeout=read_timeout, retries={"total_max_attempts": 1})
    return boto3.client("s3", "us-east-1", endpoint_url=url, aws_access_key_id=key[0], aws_secret_access_key=key[1], config=config, **more)


def code(call, **arguments):
    """Returns the error code of a call, or None."""
    try:
        call(**{"Bucket": "data"} | arguments)
    except botocore.exceptions.ClientError as error:
        return error.response["Error"]["Code"]


class Boto3(unittest.TestCase):
    @classmethod
    def setUpClass(cls):
        cls.s3, cls.other = client(), client(f"http://{os.environ['OTHER']}")

    def put(self, key, body, **more):
        return self.s3.put_object(Bucket="data", Key=key, Body=body, **more)["ETag"]

    def get(self, key, **more):
        return self.other.get_object(Bucket="data", Key=key, **more)["Body"].read()

    def keys(self, call="list_objects_v2", **arguments):
        pages = self.other.get_paginator(call).paginate(Bucket="data", **arguments)
        return [key for page in pages for key in sorted([o["Key"] for o in page.get("Contents", [])] + [p["Prefix"] for p in page.get("CommonPrefixes", [])])]

    def test_every_door_sees_a_write_at_once(self):
        for turn in range(3):
            self.put("doors/f", b"gateway %d" % turn)
            self.assertEqual([(MOUNT / "doors/f").read_bytes(), self.get("doors/f")], [b"gateway %d" % turn] * 2)
            with open(MOUNT / "doors/f", "ab", buffering=0) as file:
                file.write(b"!")
                self.assertEqual(self.other.list_objects_v2(Bucket="data", Prefix="doors/")["Contents"][0]["Size"], 10)
                self.assertEqual(self.get("doors/f"), b"gateway %d!" % turn)
        self.s3.delete_object(Bucket="data", Key="doors/f")
        self.assertFalse((MOUNT / "doors").exists())

    def test_ranges_and_conditions(self):
        data = random.randbytes(3 * MIB + 1)
        etag, get = self.put("ranges", data), self.other.get_object
        for wanted, part in [("5-9", data[5:10]), (f"{MIB - 1}-", data[MIB - 1 :]), ("-7", data[-7:]), ("0-99999999", data)]:
            self.assertTrue(self.get("ranges", Range=f"bytes={wanted}", IfMatch=etag) == part, wanted)
        time = self.other.head_object(Bucket="data", Key="ranges")["LastModified"]
        refusals = [{"Range": "bytes=99999999-"}, {"IfMatch": '"0"'}, {"IfNoneMatch": etag}, {"IfModifiedSince": time}, {"IfUnmodifiedSince": "2001-01-01"}]
        self.assertEqual([code(get, Key="ranges", **one) for one in refusals], ["InvalidRange", "PreconditionFailed", "304", "304", "PreconditionFailed"])
        self.assertEqual([code(get, Key="none"), code(get, Key="ranges/x"), code(get, Bucket="none", Key="x")], ["NoSuchKey", "NoSuchKey", "NoSuchBucket"])
        self.assertEqual(code(self.s3.put_object, Key="ranges/x"), "PathConflict")

    def test_conditional_writes_lose_no_update(self):
        self.put("counter", b"0", IfNoneMatch="*")
        self.assertEqual(code(self.other.put_object, Key="counter", IfNoneMatch="*"), "PreconditionFailed")

        def increment(s3):
            while True:
                old = s3.get_object(Bucket="data", Key="counter")
                refusal = code(s3.put_object, Key="counter", Body=b"%d" % (int(old["Body"].read()) + 1), IfMatch=old["ETag"])
                if refusal != "PreconditionFailed":
                    return refusal

        with concurrent.futures.ThreadPoolExecutor(4) as pool:
            self.assertEqual(set(pool.map(increment, [self.s3, self.other] * 10)), {None})
        self.assertEqual(self.get("counter"), b"20")

    def test_both_listings(self):
        keys = ["list/" + key for key in ["a-b", "a.txt", "a/b/c", "a/d", "a0", "empty/", "x +%&\u00fc", "z-1/y"]]
        for key in keys:
            self.put(key, b"")
        for call in ["list_objects", "list_objects_v2"]:
            for size in [1, 3, 1000]:
                paged = {"call": call, "PaginationConfig": {"PageSize": size}}
                self.assertEqual(self.keys(Prefix="list/", **paged), keys)
                self.assertEqual(self.keys(Prefix="list/a", Delimiter="/", **paged), ["list/a-b", "list/a.txt", "list/a/", "list/a0"])
                self.assertEqual(self.keys(Prefix="list/", Delimiter="-", **paged), ["list/a-", *keys[1:-1], "list/z-"])
        self.assertEqual(self.keys(Prefix="list/", StartAfter="list/a/b/c"), keys[3:])
        token = self.s3.list_objects_v2(Bucket="data", Prefix="list/", MaxKeys=3)["NextContinuationToken"]
        self.assertEqual([o["Key"] for o in self.other.list_objects_v2(Bucket="data", Prefix="list/", ContinuationToken=token)["Contents"]], keys[3:])
        done = self.s3.delete_objects(Bucket="data", Delete={"Objects": [{"Key": key} for key in [*keys, "list/none", "list/../x"]]})
        self.assertEqual((len(done["Deleted"]), len(done["Errors"]), self.keys(Prefix="list")), (9, 1, []))

    def test_checksums(self):
        crc = base64.b64encode(zlib.crc32(b"good").to_bytes(4, "big")).decode()
        for stated in [{"ContentMD5": base64.b64encode(hashlib.md5(b"good").digest()).decode()}, {"ChecksumCRC32": crc}]:
            self.put("sums", b"good", **stated)
            self.assertEqual((code(self.s3.put_object, Key="sums", Body=b"evil", **stated), self.get("sums")), ("BadDigest", b"good"))
        confirmed = self.s3.put_object(Bucket="data", Key="sums", Body=b"good", ChecksumAlgorithm="SHA256")["ChecksumSHA256"]
        self.assertEqual(base64.b64decode(confirmed), hashlib.sha256(b"good").digest())

    def test_an_unknown_call_changes_nothing(self):
        self.put("precious", b"text")
        calls = [("PUT", "?renameObject", {}), ("PUT", "?partNumber=2", {}), ("PUT", "", {"Content-Range": "bytes 4-4/5"}), ("DELETE", "?annotation", {})]
        for method, query, headers in calls:
            answer = requests.request(method, f"http://{GATEWAY}/data/precious{query}", data=b"x", headers=headers)
            self.assertEqual((answer.ok, self.get("precious")), (False, b"text"), query)
        old = boto3.client("s3", "us-east-1", endpoint_url=f"http://{GATEWAY}", aws_access_key_id="any", aws_secret_access_key="efc", config=botocore.config.Config(signature_version="s3"))
        url = old.generate_presigned_url("put_object", {"Bucket": "data", "Key": "precious"})
        self.assertEqual((code(old.get_object, Key="precious"), requests.put(url, b"new").ok, self.get("precious")), ("InvalidRequest", True, b"new"))
        # The holder of a URL for a file's tags must not get its content.
        url = old.generate_presigned_url("get_object_tagging", {"Bucket": "data", "Key": "precious"})
        self.assertIn(b"<Tagging", requests.get(f"{url}&x-id=GetObject").content)

    def test_copies_and_metadata(self):
        # NFSv3 has no extended attributes.
        colour, refusal = ({}, "NotImplemented") if KIND == "nfs" else ({"colour": "red"}, None)
        for call in [self.s3.put_object, self.s3.create_multipart_upload][: 2 if refusal else 1]:
            for more in [{"Metadata": {"a": "b"}}, {"ContentEncoding": "br"}, {"ContentType": "text/csv"}, {"Tagging": "a=b"}]:
                self.assertEqual(code(call, Key="described", **more), refusal, more)
        etag = self.put("original.txt", b"text", ContentType="text/plain", Metadata={"mtime": "1000000000.5"} | colour)
        self.assertEqual((MOUNT / "original.txt").stat().st_mtime, 1000000000.5)
        self.other.copy_object(Bucket="data", Key="copies/one.txt", CopySource="data/original.txt", CopySourceIfMatch=etag)
        where = {"Bucket": "data", "Key": "copies/one.txt"}
        self.assertEqual(code(self.s3.put_object_tagging, **where, Tagging={"TagSet": [{"Key": "a", "Value": "b c"}]}), refusal)
        self.assertEqual(self.other.get_object_tagging(**where)["TagSet"], [] if refusal else [{"Key": "a", "Value": "b c"}])
        copy = self.s3.get_object(**where)
        self.assertEqual((copy["Body"].read(), copy["ContentType"], copy["Metadata"].get("colour")), (b"text", "text/plain", colour.get("colour")))
        # boto3 would fail on a checksum that is out of date.
        with open(MOUNT / "original.txt", "r+b") as file:
            file.write(b"n")
        self.assertEqual(self.get("original.txt"), b"next")

    def test_a_part_that_arrives_twice_at_once_is_kept(self):
        where = {"Bucket": "data", "Key": "twice"}
        where["UploadId"] = self.s3.create_multipart_upload(**where)["UploadId"]
        with concurrent.futures.ThreadPoolExecutor() as pool:
            for number in range(1, 6):
                list(pool.map(lambda s3: s3.upload_part(**where, PartNumber=number, Body=random.randbytes(9)), [self.s3, self.other]))
        self.assertEqual([part["PartNumber"] for part in self.s3.list_parts(**where)["Parts"]], [1, 2, 3, 4, 5])
        self.s3.abort_multipart_upload(**where)

    def test_any_gateway_continues_a_multipart_upload(self):
        data, where = random.randbytes(17 * MIB), {"Bucket": "data", "Key": "parts/f"}
        self.s3.upload_fileobj(io.BytesIO(data), "data", "whole")
        where["UploadId"] = self.s3.create_multipart_upload(**where)["UploadId"]
        self.other.upload_part(**where, PartNumber=2, Body=b"replaced")
        last = self.s3.upload_part(**where, PartNumber=2, Body=b"end")["ETag"]
        first = self.other.upload_part_copy(**where, PartNumber=1, CopySource="data/whole", CopySourceRange=f"bytes=1-{len(data) - 1}")["CopyPartResult"]["ETag"]
        self.assertEqual([part["Size"] for part in self.s3.list_parts(**where)["Parts"]], [len(data) - 1, 3])
        self.assertEqual([upload["Key"] for upload in self.other.list_multipart_uploads(Bucket="data")["Uploads"]], ["parts/f"])
        self.assertEqual([name for name in os.listdir(MOUNT) + self.keys() if name.startswith(("parts", "."))], [])
        parts = [{"PartNumber": 1, "ETag": first}, {"PartNumber": 2, "ETag": last}]
        self.assertEqual(code(self.s3.complete_multipart_upload, **where, MultipartUpload={"Parts": parts[::-1]}), "InvalidPartOrder")
        etag = self.s3.complete_multipart_upload(**where, MultipartUpload={"Parts": parts})["ETag"]
        self.assertEqual(self.other.complete_multipart_upload(**where, MultipartUpload={"Parts": parts})["ETag"], etag)
        self.assertTrue(self.get("parts/f", IfMatch=etag) == (MOUNT / "parts/f").read_bytes() == data[1:] + b"end")
        where["UploadId"] = self.s3.create_multipart_upload(Bucket="data", Key="parts/f")["UploadId"]
        self.other.abort_multipart_upload(**where)
        self.assertEqual(code(self.s3.upload_part, **where, PartNumber=1), "NoSuchUpload")
        self.assertNotIn("Uploads", self.s3.list_multipart_uploads(Bucket="data"))


class Impatient(unittest.TestCase):
    def test_a_slow_completion(self):
        s3, where = client(), {"Bucket": "data", "Key": "slow"}
        where["UploadId"] = s3.create_multipart_upload(**where, ContentEncoding="br")["UploadId"]
        parts = [{"PartNumber": n, "ETag": s3.upload_part(**where, PartNumber=n, Body=bytes([n]) * size * MIB)["ETag"]} for n, size in [(1, 70), (2, 20)]]
        with concurrent.futures.ThreadPoolExecutor() as pool:
            calls = [pool.submit(client(read_timeout=6).complete_multipart_upload, **where, MultipartUpload={"Parts": parts}) for _ in range(2)]
        self.assertEqual({call.result()["ETag"] for call in calls}, {s3.head_object(Bucket="data", Key="slow")["ETag"]})


class WebHdfs(unittest.TestCase):
    def test_fsspec(self):
        from fsspec.implementations.webhdfs import WebHDFS

        hdfs, data = WebHDFS(*GATEWAY.split(":")), random.randbytes(5 * MIB)
        with hdfs.open("/data/hdfs/a b+/f", "wb") as file:
            file.write(data)
        # fsspec's mode "ab" never sends its data.
        requests.post(f"http://{GATEWAY}/webhdfs/v1/data/hdfs/a b+/f?op=APPEND", b"more").raise_for_status()
        hdfs.mv("/data/hdfs/a b+", "/data/hdfs/moved")
        hdfs.chmod("/data/hdfs/moved/f", "600")
        self.assertEqual((hdfs.ls("/data/hdfs"), hdfs.content_summary("/data/hdfs")["length"]), (["/data/hdfs/moved"], len(data) + 4))
        self.assertTrue(hdfs.cat("/data/hdfs/moved/f") == (MOUNT / "hdfs/moved/f").read_bytes() == data + b"more")
        self.assertEqual((MOUNT / "hdfs/moved/f").stat().st_mode & 0o7777, 0o600)
        self.assertRaisesRegex(RuntimeError, "not empty", hdfs.rm, "/data/hdfs")
        hdfs.rm("/data/hdfs", recursive=True)
        self.assertFalse(hdfs.exists("/data/hdfs") or (MOUNT / "hdfs").exists())

    def test_modes_and_deep_trees(self):
        def call(method, path, query, body=None):
            requests.request(method, f"http://{GATEWAY}/webhdfs/v1/data/deep{path}?op={query}", data=body).raise_for_status()

        call("PUT", "/f", "CREATE&permission=444", b"text")
        modes = [(MOUNT / "deep/f").stat().st_mode & 0o7777]
        (MOUNT / "deep/f").chmod(0o4755)
        call("POST", "/f", "APPEND", b"more")
        self.assertEqual(modes + [(MOUNT / "deep/f").stat().st_mode & 0o7777], [0o444, 0o755])
        call("PUT", "/a" * (210 if KIND == "nfs" else 3), "MKDIRS")
        call("DELETE", "", "DELETE&recursive=true")
        self.assertFalse((MOUNT / "deep").exists())


class Programs(unittest.TestCase):
    def test_s3fs(self):
        import s3fs

        s3, data = s3fs.S3FileSystem(key="any", secret="efc", endpoint_url=f"http://{GATEWAY}"), random.randbytes(6 * MIB)
        with s3.open("data/s3fs/a/large", "wb", block_size=5 * MIB) as file:
            file.write(data)
        s3.mv("data/s3fs/a/large", "data/s3fs/b/large")
        self.assertEqual((s3.find("data/s3fs"), s3.cat_file("data/s3fs/b/large", start=7, end=20)), (["data/s3fs/b/large"], data[7:20]))
        s3.rm("data/s3fs", recursive=True)
        self.assertFalse(s3.exists("data/s3fs"))

    def test_pyarrow_and_duckdb(self):
        import pyarrow.fs
        import pyarrow.parquet as parquet

        s3 = pyarrow.fs.S3FileSystem(access_key="any", secret_key="efc", endpoint_override=f"http://{GATEWAY}")
        parquet.write_to_dataset(pyarrow.table({"n": range(1000), "part": [n % 3 for n in range(1000)]}), "data/table", ["part"], filesystem=s3)
        self.assertEqual([parquet.read_table("data/table", filesystem=s3).num_rows, parquet.read_table(MOUNT / "table").num_rows], [1000] * 2)
        query = f"""LOAD httpfs; CREATE SECRET (TYPE s3, KEY_ID 'any', SECRET 'efc', ENDPOINT '{GATEWAY}', URL_STYLE 'path', USE_SSL false);
            COPY (SELECT part, sum(n)::INT AS total FROM 's3://data/table/*/*.parquet' GROUP BY 1 ORDER BY 1) TO 's3://data/sums.parquet'"""
        # conda-forge builds the extension itself, so it lacks DuckDB's signature.
        subprocess.run([TOOLS / "duckdb", "-unsigned", "-c", query], check=True)
        self.assertEqual(parquet.read_table("data/sums.parquet", filesystem=s3)["total"].to_pylist(), [sum(range(n, 1000, 3)) for n in range(3)])

    def test_rclone(self):
        remote = f":s3,provider=Other,access_key_id=any,secret_access_key=efc,endpoint='http://{GATEWAY}':data/rclone"

        def rclone(*arguments):
            done = subprocess.run([TOOLS / "rclone", "-v", "--retries=1", "--s3-upload-cutoff=5M", *arguments], capture_output=True, text=True)
            self.assertEqual(done.returncode, 0, done.stderr)
            return done.stderr

        with tempfile.TemporaryDirectory() as local:
            for number, size in enumerate([0, 1, 1000, 6 * MIB]):
                pathlib.Path(local, f"d{number}").mkdir()
                pathlib.Path(local, f"d{number}/f {number}").write_bytes(random.randbytes(size))
            self.assertEqual([rclone("sync", local, remote).count("Copied"), rclone("sync", local, remote).count("Copied")], [4, 0])
            rclone("check", "--download", local, remote)
            subprocess.run(["diff", "-r", local, MOUNT / "rclone"], check=True)
        rclone("delete", remote)
        self.assertFalse((MOUNT / "rclone").exists())


class Keys(unittest.TestCase):
    def test_rights(self):
        url, ca = f"https://{GATEWAY}", str(SECRETS / "tls.crt")
        writer, reader, forger, stranger = (client(url, key, verify=ca) for key in [("writer", "w-secret"), ("reader", "r-secret"), ("writer", "efc"), ("any", "efc")])
        # Over TLS, the body has frames and a checksum after them.
        writer.put_object(Bucket="data", Key="f", Body=b"text" * MIB)
        self.assertTrue(reader.get_object(Bucket="data", Key="f")["Body"].read() == b"text" * MIB)
        self.assertEqual([code(s3.put_object, Key="f") for s3 in [reader, forger, stranger]], ["AccessDenied", "SignatureDoesNotMatch", "InvalidAccessKeyId"])
        self.assertEqual(code(writer.copy_object, Key="g", CopySource="other/f"), "AccessDenied")
        self.assertEqual([bucket["Name"] for bucket in writer.list_buckets()["Buckets"]], ["data"])

        def status(method, url, **more):
            return requests.request(method, url, verify=ca, **more).status_code

        put, get = (writer.generate_presigned_url(call, {"Bucket": "data", "Key": "signed"}) for call in ["put_object", "get_object"])
        self.assertEqual([status("PUT", put, data=b"x"), status("GET", get)], [200, 200])
        refused = [status("GET", get.replace("signed", "f", 1)), status("PUT", put, headers={"x-amz-copy-source": "data/f"}), status("GET", f"{url}/data/f")]
        self.assertEqual(refused, [403] * 3)
        hdfs = f"{url}/webhdfs/v1/data/f?op="
        self.assertEqual([status("GET", hdfs + "OPEN", auth=key) for key in [("reader", "r-secret"), ("reader", "x"), None]], [200, 403, 403])
        self.assertEqual(status("DELETE", hdfs + "DELETE", auth=("reader", "r-secret")), 403)
        (SECRETS / "keys").write_text("writer:w-secret write=data\n")
        time.sleep(1.1)
        self.assertEqual([code(s3.list_objects_v2) for s3 in [writer, reader]], [None, "InvalidAccessKeyId"])


class Spark(unittest.TestCase):
    def test_hadoops_client(self):
        from pyspark.sql import SparkSession

        store = f"{SECRETS}/trust.jks"
        subprocess.run(["keytool", "-importcert", "-noprompt", "-file", SECRETS / "tls.crt", "-keystore", store, "-storepass", "public"], check=True)
        oauth2 = {
            "enabled": "true",
            "access.token.provider": "org.apache.hadoop.hdfs.web.oauth2.ConfCredentialBasedAccessTokenProvider",
            "refresh.url": f"https://{GATEWAY}/webhdfs/token",
            "client.id": "writer",
            "credential": "w-secret",
        }
        os.environ.update(JAVA_TOOL_OPTIONS=f"-Djavax.net.ssl.trustStore={store} -Djavax.net.ssl.trustStorePassword=public", SPARK_LOCAL_IP="127.0.0.1")
        os.chdir(SECRETS)
        settings = {f"spark.hadoop.dfs.webhdfs.oauth2.{name}": value for name, value in oauth2.items()}
        spark = SparkSession.builder.master("local[2]").config(map=settings | {"spark.ui.enabled": "false"}).getOrCreate()
        top = f"swebhdfs://{GATEWAY}/data/spark"
        for mode in ["overwrite", "overwrite", "append"]:
            spark.range(1000).selectExpr("id", "id % 2 AS part").write.mode(mode).partitionBy("part").parquet(f"{top}/table")
        self.assertEqual(spark.read.parquet(f"{top}/table").groupBy().sum("id").first()[0], 2 * sum(range(1000)))
        path = spark._jvm.org.apache.hadoop.fs.Path
        hdfs, log, moved = path(top).getFileSystem(spark._jsc.hadoopConfiguration()), path(f"{top}/a log+%"), path(f"{top}/moved")
        for open_file, line in [(hdfs.create, b"one\n"), (hdfs.append, b"two\n")]:
            file = open_file(log)
            file.write(line)
            file.close()
        self.assertEqual([hdfs.rename(log, moved), hdfs.rename(log, moved)], [True, False])
        self.assertEqual([row.value for row in spark.read.text(f"{top}/moved").collect()], ["one", "two"])
        self.assertEqual([hdfs.delete(path(top), True), hdfs.exists(path(top))], [True, False])


if __name__ == "__main__":
    unittest.main()
