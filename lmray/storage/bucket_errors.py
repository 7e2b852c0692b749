"""What a bucket's server answers, in lmray's words: what may pass, what a person has to mend. Never the address of a
request as it was sent: on some clouds it holds a signature."""

from __future__ import annotations

import re

from lmray.errors import CapacityError, LmrayError, RemoteError
from lmray.storage.retry import StoreAwayError

CREDENTIALS = {
    "s3": "AWS_ACCESS_KEY_ID and AWS_SECRET_ACCESS_KEY (`aws configure export-credentials` prints a profile's)",
    "gs": "GOOGLE_APPLICATION_CREDENTIALS to the file of a service account",
    "az": "AZURE_STORAGE_ACCOUNT_NAME and AZURE_STORAGE_ACCOUNT_KEY",
}
"""What to set, by scheme."""
_TRANSIENT_STATUSES = {408, 425, 429, *range(500, 600)} - {501, 505}
_TRANSIENT_CODES = re.compile(r"RequestTimeout|InternalError|SlowDown|Throttl|IDPCommunicationError|OperationAborted")
"""Error codes that AWS's SDKs retry, though S3 and STS send them with status 400, 409 or even 200."""
_NO_BUCKET = re.compile(r"<Code>(NoSuchBucket|ContainerNotFound)</Code>|ContainerNotFound|bucket does not exist")
_HANDS_OUT = re.compile(r"/latest/(api/token|meta-data)|computeMetadata|metadata/identity|security-credentials")
"""Addresses at which a cloud gives its own machines credentials: asked where the environment has none."""


def explained(error: Exception, place: str, *, had_credentials: bool = False) -> LmrayError | StoreAwayError:
    """`error` of obstore, from a request to the bucket at `place`. `had_credentials`: an earlier request succeeded, so
    a credential service that cannot be reached is down, and not absent as on a machine outside a cloud."""
    text, _, inside = str(error).partition("Debug source")
    status, code = re.search(r"status code: (\d+)([\w ]*)", text), re.search(r"<Code>(\w+)</Code>", text)
    number = int(status.group(1)) if status else None
    answer = f"{number}{status.group(2).rstrip()}" + (f" ({code.group(1)})" if code else "") if status else ""
    scheme = place.partition("://")[0]
    is_transient = number in _TRANSIENT_STATUSES or bool(code and _TRANSIENT_CODES.match(code.group(1)))
    if _HANDS_OUT.search(text):
        if is_transient:
            return StoreAwayError(f"the credential service for {place} answers {answer}")
        if is_unanswered(error) and (had_credentials or not re.search(r"\bConnect\b", inside)):
            return StoreAwayError(f"the credential service for {place} does not answer{_reason(inside)}")
        return CapacityError(place, "no credentials for it were found", hint=f"set {CREDENTIALS[scheme]}")
    if is_transient:
        return StoreAwayError(f"{place} answers {answer or (code and code.group(1))}")
    if status is None and "HTTP error" not in text and "LOCATION" not in text:  # nothing was asked yet
        found = re.sub(r"^Generic \w+ error: | \(os error \d+\)", "", text.strip())
        return CapacityError(place, f"the environment does not lead there: {found}", hint=f"set {CREDENTIALS[scheme]}")
    if is_no_bucket(error):
        return CapacityError(place, "there is no such bucket", hint="create it first, or mend the name")
    if number in (401, 403) or (code and re.search(r"Token|Credential|AccessKey", code.group(1))):
        allowed = "credentials that may read, write, list and delete there"
        return CapacityError(place, f"access is refused: {answer}", allowed=allowed, hint=f"set {CREDENTIALS[scheme]}")
    if "incorrectly configured region" in text:
        return CapacityError(place, "the bucket is in another region", hint="set AWS_REGION to the bucket's")
    if number == 501:
        hint = "lmray needs conditional writes (If-Match, If-None-Match); a newer version of the server may have them"
        return CapacityError(place, f"the server cannot do what is asked of it: {answer}", hint=hint)
    if number is None:
        if certificate := re.search(r"InvalidCertificate\(\W*(?:Other\W+OtherError\W+)?(\w+)", inside):
            found = f"the server's certificate is not trusted: {certificate.group(1)}"
            return CapacityError(place, found, hint="set AWS_CA_BUNDLE to the file of the CA that signed it")
        return StoreAwayError(f"{place} does not answer{_reason(inside)}")
    return RemoteError(place, f"a request failed: {answer}")


def is_no_bucket(error: Exception) -> bool:
    """Whether what was not found is the bucket itself."""
    return bool(_NO_BUCKET.search(str(error).partition("Debug source")[0]))


def is_unanswered(error: Exception) -> bool:
    """Whether the request got no HTTP response at all."""
    text = str(error).partition("Debug source")[0]
    return "HTTP error" in text and "status code" not in text


def _reason(inside: str) -> str:
    """Of the operating system, where it gave one."""
    found = re.search(r'message: "([^"]+)"', inside)
    words = found.group(1) if found else "timed out" if "TimedOut" in inside else ""
    return f" ({words})" if words else ""
