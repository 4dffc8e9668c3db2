"""Derives the name of an input from its URL, and a hash of the part of the query that identifies
the file."""

from __future__ import annotations

import os
import re
from hashlib import blake2b
from urllib.parse import unquote

from engine.mapreduce.inputs.input_files import public_name

_SIGNATURES = {
    "x-amz-signature": r"x-amz-.*",
    "x-goog-signature": r"x-goog-.*",
    "awsaccesskeyid": r"awsaccesskeyid|expires|signature|x-amz-security-token",
    "googleaccessid": r"googleaccessid|expires|signature",
    "key-pair-id": r"key-pair-id|expires|policy|signature",
    "sig sv": r"sig|s[eiprstv]|sip|spr|srt|sdd|ses|scid|s[aku]oid|sktid|sk[estv]",
}
"""How to recognize presigned URLs of S3, Google Cloud Storage, CloudFront and Azure.

Each key has the query parameters that identify such a URL. Its value is a pattern for all
parameters that may change when the same file is signed again.
"""


def is_http(url: str) -> bool:
    """Return whether a URL begins with `http://` or `https://`."""
    return url[:8].lower().startswith(("http://", "https://"))


def canonical_url(url: str) -> str:
    """Replace an alternative scheme by the usual one: `s3a://` by `s3://`, and `gcs://` by
    `gs://`."""
    return re.sub("^gcs://", "gs://", re.sub("^s3a://", "s3://", url))


def path_of_url(url: str) -> str:
    """Return the path under which a job sees the file at a URL: the URL without credentials and,
    for HTTP, without its query and percent-escapes."""
    name = public_name(url)
    return decode_names(name) if is_http(name) else name


def decode_names(path: str) -> str:
    """Decode the percent-escapes in a path, except those of "/" and NUL, which a file name cannot
    contain."""
    return unquote(re.sub("%(2[Ff]|00)", r"%25\1", path), errors="surrogateescape")


def query_digest(url: str) -> str:
    """Return a hash of the query of an HTTP URL, ignoring the parameters of a signature. Returns ""
    if the URL has no other parameters."""
    query = url.partition("#")[0].partition("?")[2] if is_http(url) else ""
    fields = [(field.partition("=")[0].lower(), field) for field in query.split("&") if field]
    names = {name for name, _ in fields}
    signed = "|".join(rest for marks, rest in _SIGNATURES.items() if names >= set(marks.split()))
    kept = [field for name, field in fields if not (signed and re.fullmatch(signed, name))]
    text = f"{path_of_url(url)}?{'&'.join(kept)}"
    return blake2b(os.fsencode(text), digest_size=8).hexdigest() if kept else ""
