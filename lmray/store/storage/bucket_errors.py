"""Translation of object store errors into transient errors and errors that the user must fix.

Messages never contain the request URL: on some clouds it holds a signature.
"""

from __future__ import annotations

import re

from lmray.errors import CapacityError, LmrayError, RemoteError
from lmray.store.storage.retry import StoreThrottledError, StoreUnavailableError

CREDENTIALS = {
    "s3": "AWS_ACCESS_KEY_ID and AWS_SECRET_ACCESS_KEY (`aws configure export-credentials` prints a profile's)",
    "gs": "GOOGLE_APPLICATION_CREDENTIALS to the file of a service account",
    "az": "AZURE_STORAGE_ACCOUNT_NAME and AZURE_STORAGE_ACCOUNT_KEY",
}
"""Environment variables that provide credentials, by URL scheme."""
_TRANSIENT_STATUSES = {408, 425, 429, *range(500, 600)} - {501, 505}
_TRANSIENT_CODES = re.compile(r"RequestTimeout|InternalError|SlowDown|Throttl|IDPCommunicationError|OperationAborted")
"""Error codes that AWS's SDKs retry, though S3 and STS send them with status 400, 409 or even 200."""
_THROTTLING_CODES = ("SlowDown", "ServerBusy")
"""S3 and Azure send these with status 503, where other servers send 429."""
_NO_BUCKET = re.compile(r"<Code>(NoSuchBucket|ContainerNotFound)</Code>|ContainerNotFound|bucket does not exist")
_CREDENTIAL_SERVICE = re.compile(
    r"/latest/(api/token|meta-data)|computeMetadata|metadata/identity|security-credentials"
)
"""URL patterns of the clouds' credential services, which are queried when the environment has no credentials."""


def translate_error(
    error: Exception, location: str, *, had_credentials: bool = False
) -> LmrayError | StoreUnavailableError:
    """Translates an obstore error of the bucket at `location`. `had_credentials`: an earlier request succeeded, so an
    unreachable credential service is down, rather than absent as on a machine outside a cloud."""
    text, _, debug_info = str(error).partition("Debug source")
    if invalid := re.match(r'Encountered object with invalid path: Path "(.*)" contained', text):
        problem = f"cannot be listed because of a key at `{invalid.group(1)}`"
        hint = "rename or remove that object; a key must not contain `//`, `/./`, `/../` or control characters"
        return RemoteError(location, problem, hint=hint)

    status = re.search(r"status code: (\d+)([\w ]*)", text)
    code = re.search(r"<Code>(\w+)</Code>", text)
    status_code = int(status.group(1)) if status else None
    response = f"{status_code}{status.group(2).rstrip()}" + (f" ({code.group(1)})" if code else "") if status else ""
    set_credentials = f"set {CREDENTIALS[location.partition('://')[0]]}"
    is_transient = status_code in _TRANSIENT_STATUSES or bool(code and _TRANSIENT_CODES.match(code.group(1)))
    if _CREDENTIAL_SERVICE.search(text):
        if is_transient:
            return StoreUnavailableError(f"the credential service for {location} returned {response}")
        if has_no_response(error) and (had_credentials or not re.search(r"\bConnect\b", debug_info)):
            reason = _os_reason(debug_info)
            return StoreUnavailableError(f"the credential service for {location} is not responding{reason}")
        return CapacityError(location, "no credentials were found", hint=set_credentials)
    if status_code == 429 or (status and code and code.group(1) in _THROTTLING_CODES):
        return StoreThrottledError(f"{location} returned {response}")
    if is_transient:
        return StoreUnavailableError(f"{location} returned {response or (code and code.group(1))}")
    if status is None and "HTTP error" not in text and "LOCATION" not in text:  # no request was sent
        problem = re.sub(r"^Generic \w+ error: | \(os error \d+\)", "", text.strip())
        return CapacityError(location, f"invalid configuration in the environment: {problem}", hint=set_credentials)
    if is_missing_bucket(error):
        return CapacityError(location, "no such bucket", hint="create it first, or correct the name")
    if status_code in (401, 403) or (code and re.search(r"Token|Credential|AccessKey", code.group(1))):
        allowed = "credentials with read, write, list and delete permissions"
        return CapacityError(location, f"access denied: {response}", allowed=allowed, hint=set_credentials)
    if "incorrectly configured region" in text:
        return CapacityError(location, "the bucket is in another region", hint="set AWS_REGION to the bucket's region")
    if status_code == 501:
        hint = "lmray needs conditional writes (If-Match, If-None-Match); a newer version of the server may have them"
        return CapacityError(location, f"the server does not support the request: {response}", hint=hint)
    if status_code is None:
        if certificate := re.search(r"InvalidCertificate\(\W*(?:Other\W+OtherError\W+)?(\w+)", debug_info):
            problem = f"the server's certificate is not trusted: {certificate.group(1)}"
            return CapacityError(location, problem, hint="set AWS_CA_BUNDLE to the file of the CA that signed it")
        return StoreUnavailableError(f"{location} is not responding{_os_reason(debug_info)}")
    return RemoteError(location, f"a request failed: {response}")


def is_missing_bucket(error: Exception) -> bool:
    """True if the bucket itself is missing, rather than a key."""
    return bool(_NO_BUCKET.search(str(error).partition("Debug source")[0]))


def has_no_response(error: Exception) -> bool:
    """True if the request got no HTTP response at all."""
    text = str(error).partition("Debug source")[0]
    return "HTTP error" in text and "status code" not in text


def _os_reason(debug_info: str) -> str:
    """The operating system's reason for a failure, in parentheses, or an empty string."""
    match = re.search(r'message: "([^"]+)"', debug_info)
    if match:
        return f" ({match.group(1)})"
    return " (timed out)" if "TimedOut" in debug_info else ""
