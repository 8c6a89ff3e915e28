"""The state with which another process continues a transaction.

It has a CRC-32 of the rest, the id in eight bytes, and the messages of the Commit. Without the checksum, a shortened
state could commit a part of the writes. The initial value of the CRC is 1 with increments, and 2 with deleted spans, so
that older versions refuse the state: they would take these writes for deletes of one key.
"""

import zlib

from rangedb._data import Span
from rangedb._gateways import Gateways
from rangedb._limit import Limit
from rangedb.errors import InvalidArgument
from rangedb.transaction import AsyncTransaction
from rangedb.v1 import transactions_pb2 as wire


def save(transaction: AsyncTransaction) -> bytes:
    content = transaction._id.to_bytes(8, "big") + b"".join(it.SerializeToString() for it in transaction._messages())
    return _checksum(content, 2 if transaction._deleted.spans else int(bool(transaction._increments))) + content


def resume(gateways: Gateways, timeout: float, saved: bytes) -> AsyncTransaction:
    if not isinstance(saved, bytes) or len(saved) <= 12 or not _is_intact(saved):
        raise InvalidArgument("resume needs the unchanged bytes that save has returned", "saved")
    # Protobuf merges concatenated messages.
    commit = wire.CommitRequest.FromString(saved[12:])
    transaction = AsyncTransaction(gateways, Limit(timeout), serializable=commit.HasField("reads"))
    transaction._accept(wire.BeginResponse(token=commit.token, id=int.from_bytes(saved[4:12], "big")))
    transaction._is_explicit = True
    for write in commit.writes:
        if write.HasField("check"):
            transaction.check(write.key)
        elif write.HasField("delete_range"):
            # The spans precede all other writes.
            transaction._delete_span(Span(write.key, write.delete_range.end))
        elif write.HasField("increment"):
            transaction._increment(write.key, write.increment.delta, write.ttl_ms)
            if write.increment.check:
                transaction.check(write.key)
        else:
            transaction._write(write.key, write.put if write.HasField("put") else None, write.ttl_ms)
    transaction._keys_read.update(commit.reads.keys)
    transaction._spans_read.extend(Span(span.start, span.end) for span in commit.reads.spans)
    transaction._has_unknown_reads = not transaction._serializable
    return transaction


def _is_intact(saved: bytes) -> bool:
    return any(saved[:4] == _checksum(saved[4:], initial) for initial in (0, 1, 2))


def _checksum(content: bytes, initial: int) -> bytes:
    return zlib.crc32(content, initial).to_bytes(4, "big")
