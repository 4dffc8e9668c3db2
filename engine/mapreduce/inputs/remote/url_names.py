"""The name of an input at a URL, and the part of its query that identifies it."""

from __future__ import annotations

import os
import re
from hashlib import blake2b
from urllib.parse import unquote

from engine.mapreduce.inputs.input_files import InputFile, public_name

_SIGNATURES = {
    "x-amz-signature": r"x-amz-.*",
    "x-goog-signature": r"x-goog-.*",
    "awsaccesskeyid": r"awsaccesskeyid|expires|signature|x-amz-security-token",
    "googleaccessid": r"googleaccessid|expires|signature",
    "key-pair-id": r"key-pair-id|expires|policy|signature",
    "sig sv": r"sig|s[eiprstv]|sip|spr|srt|sdd|ses|scid|s[aku]oid|sktid|sk[estv]",
}
"""Parameters that show a presigned URL of S3, Google Cloud Storage, CloudFront or Azure, and a
pattern of those that may change when it is signed again."""


def is_http(url: str) -> bool:
    """Return whether the scheme of a URL is that of HTTP."""
    return url[:8].lower().startswith(("http://", "https://"))


def canonical_url(url: str) -> str:
    """Return a URL with the usual one of the schemes that name the same store."""
    return re.sub("^gcs://", "gs://", re.sub("^s3a://", "s3://", url))


def path_of_url(url: str) -> str:
    """Return the `input_path` of a URL: its public name, with the real names of its files."""
    return decode_path(public_name(url))


def decode_path(name: str) -> str:
    """Return the public name of an HTTP URL without its escapes, and any other name as it is."""
    return decode_names(name) if is_http(name) else name


def decode_names(path: str) -> str:
    """Return a path without its escapes, but for those that no file name can contain."""
    return unquote(re.sub("%(2[Ff]|00)", r"%25\1", path), errors="surrogateescape")


def released_path(entry: InputFile) -> str:
    """Return the path that release 0.2 gave to an input that is not spooled yet."""
    if not is_http(entry.source):
        return entry.path
    return public_name(entry.source) + entry.path.removeprefix(path_of_url(entry.source))


def query_digest(url: str) -> str:
    """Return a digest of the query of an HTTP URL without its signature, or "" if none is left."""
    query = url.partition("#")[0].partition("?")[2] if is_http(url) else ""
    fields = [(field.partition("=")[0].lower(), field) for field in query.split("&") if field]
    names = {name for name, _ in fields}
    signed = "|".join(rest for marks, rest in _SIGNATURES.items() if names >= set(marks.split()))
    kept = [field for name, field in fields if not (signed and re.fullmatch(signed, name))]
    text = f"{path_of_url(url)}?{'&'.join(kept)}"
    return blake2b(os.fsencode(text), digest_size=8).hexdigest() if kept else ""
