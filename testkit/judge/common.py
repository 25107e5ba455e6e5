"""Helpers for the judges, the scripts that check our test server with official SDKs."""
import argparse
import socket

DOMAIN = "oss.test"
DOMAINS = (DOMAIN, "s3.test")


def arguments():
    p = argparse.ArgumentParser(description="Checks an OSS server with an official SDK. Exits with 0 if all checks pass.")
    p.add_argument("port", type=int, help="port on 127.0.0.1")
    p.add_argument("--key", default="efckey")
    p.add_argument("--secret", default="efcsecret")
    p.add_argument("--sts-key", default="STS.efckey")
    p.add_argument("--sts-secret", default="stssecret")
    p.add_argument("--sts-token", default="ststoken/+=")
    p.add_argument("--region", default="cn-hangzhou")
    return p.parse_args()


def resolve_test_domain():
    """Resolves the test domains to 127.0.0.1, so that virtual-hosted URLs work without DNS."""
    real = socket.getaddrinfo

    def lookup(host, *rest, **named):
        name = host.decode() if isinstance(host, bytes) else host
        if any(name == d or name.endswith("." + d) for d in DOMAINS):
            host = "127.0.0.1"
        return real(host, *rest, **named)

    socket.getaddrinfo = lookup


def equal(got, want, what=""):
    if got != want:
        raise AssertionError(f"{what}: got {got!r}, want {want!r}")


def refused(status, code, call, *, error, read):
    """Asserts that `call` raises `error` with this status and code, which `read` extracts."""
    try:
        call()
    except error as e:
        equal(read(e), (status, code), f"refusal ({e})")
        return e
    raise AssertionError(f"expected {status} {code}, but the call succeeded")
