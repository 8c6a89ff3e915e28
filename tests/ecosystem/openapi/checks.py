"""Checks for schemathesis, beside its own: which errors a generated request may get."""

import json
import re

import schemathesis
from schemathesis import Case, CheckContext, HookContext, Response

ERROR_BYTES_MAX = 4096

# Rules that OpenAPI cannot express, by the words of their errors.
BEYOND_THE_SCHEMA = re.compile(
    "|".join(
        [
            # Rules for several parameters or elements together.
            "use either `prefix`",
            "use either `key`, or bounds",
            "use either If-Match",
            "all keys are counted",
            "a read that counts has no",
            "from `start` to `end` must begin with it",
            "set only one of the two",
            "name what to delete",
            "that is not empty, or `(from_first|to_last)_key`",
            "must be smaller than its end",
            "not valid base64url",
            "is written twice",
            "conditions and operations; at most",
            "must contain its reads",
            # The language of queries.
            r"^line \d+, column \d+: ",
            "parameter",
            # Values that only the server can make.
            "cursor",
            "token",
            "future",
            "as the header ETag of an answer has it",
            "with other writes",
            "belongs to another write",
            # A schema counts characters, not bytes.
            r"has \d+ bytes; a key has",
            r"the delimiter has \d+ bytes",
            "`description` has a length",
        ]
    )
)


def has_own_timeout(case: Case) -> bool:
    return "timeout_ms" in (case.query or {}) or "Timeout-Ms" in (case.headers or {})


@schemathesis.hook
def filter_case(ctx: HookContext, case: Case) -> bool:
    """The header of the timeout is not read beside the parameter, so an invalid one is not refused there. A write with
    a seen version that the cluster did not make has an unknown outcome. An idempotency key may have more quotes and
    white space than the document asks for."""
    headers = case.headers or {}
    if re.search(r'\t|^ |^"[" ]', str(headers.get("Idempotency-Key", ""))):
        return False
    return not ("timeout_ms" in (case.query or {}) and "Timeout-Ms" in headers) and "Seen-Version" not in headers


@schemathesis.check
def errors_are_short_and_have_a_cause(ctx: CheckContext, response: Response, case: Case) -> None:
    status = response.status_code
    if status < 400:
        return
    assert len(response.content) < ERROR_BYTES_MAX, f"an error of {len(response.content)} bytes"
    # `dev` has no users, and a generated timeout may be a millisecond.
    is_expected = (status == 501 and case.path.startswith("/auth/")) or (status in (503, 504) and has_own_timeout(case))
    assert status < 500 or is_expected, "an error of the server"
    if status in (400, 413, 415) and case.meta is not None and case.meta.generation.mode.is_positive:
        detail = json.loads(response.content)["detail"]
        assert BEYOND_THE_SCHEMA.search(detail), f"the schema allows a request that is refused: {detail}"
