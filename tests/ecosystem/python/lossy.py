"""A proxy for a real gateway, which drops the requests or responses that a test selects."""

import threading
from concurrent import futures

import grpc

METHODS = {
    "/grpc.health.v1.Health/Check",
    "/rangedb.v1.KeyValue/Batch",
    "/rangedb.v1.KeyValue/Get",
    "/rangedb.v1.KeyValue/Put",
    "/rangedb.v1.KeyValue/Delete",
    "/rangedb.v1.KeyValue/DeleteRange",
    "/rangedb.v1.KeyValue/Increment",
    "/rangedb.v1.KeyValue/BatchGet",
    "/rangedb.v1.KeyValue/Conditional",
    "/rangedb.v1.KeyValue/CommitStatus",
    "/rangedb.v1.Transactions/Begin",
    "/rangedb.v1.Transactions/Acquire",
    "/rangedb.v1.Transactions/TakeSnapshot",
    "/rangedb.v1.Transactions/Renew",
    "/rangedb.v1.Transactions/Rollback",
}
COMMIT = "/rangedb.v1.Transactions/Commit"
# Unimplemented, so the waiters for a lock poll.
RANGE = "/rangedb.v1.KeyValue/Range"
# Unimplemented, so each call has a request of its own.
SHARE = "/rangedb.v1.KeyValue/Share"


class LossyGateway(grpc.GenericRpcHandler):
    """`requests_lost` and `responses_lost` are the numbers of messages to drop from now on, by method.

    `requests` has all requests received, serialized. `after_loss` is called for each dropped message. Only with
    `passes_metadata` the gateway learns which cluster a call expects, and the client gets the gateway's metadata.
    Each request waits for `delay` seconds.
    """

    def __init__(self, address, passes_metadata=False, delay=0):
        self._delay, self._stopped = delay, threading.Event()
        self.after_loss = lambda: None
        self._passes_metadata = passes_metadata
        self.requests_lost, self.responses_lost = {}, {}
        self.requests = []
        self._channel = grpc.insecure_channel(address)
        self._server = grpc.server(futures.ThreadPoolExecutor(4))
        self._server.add_generic_rpc_handlers((self,))
        self.address = f"127.0.0.1:{self._server.add_insecure_port('127.0.0.1:0')}"

    def __enter__(self):
        self._server.start()
        return self

    def __exit__(self, *_):
        self._stopped.set()
        self._server.stop(None).wait()
        self._channel.close()

    def lead_to(self, address):
        """Forwards further calls to another gateway."""
        former, self._channel = self._channel, grpc.insecure_channel(address)
        former.close()

    def requests_of(self, method, kind):
        """The requests of a method, in the order of arrival."""
        return [kind.FromString(request) for name, request in self.requests if name.endswith("/" + method)]

    def service(self, details):
        method = details.method
        if method == COMMIT:
            return grpc.stream_unary_rpc_method_handler(
                lambda messages, context: self._forward(method, self._channel.stream_unary, list(messages), context)
            )
        if method in (RANGE, SHARE):
            return None
        assert method in METHODS, method
        return grpc.unary_unary_rpc_method_handler(
            lambda message, context: self._forward(method, self._channel.unary_unary, message, context)
        )

    def _forward(self, method, kind, request, context):
        name = method.rpartition("/")[2]
        messages = request if isinstance(request, list) else [request]
        self.requests += [(method, message) for message in messages]
        self._stopped.wait(self._delay)
        self._drop(self.requests_lost, name, context)
        metadata = [it for it in context.invocation_metadata() if self._passes_metadata and it.key != "user-agent"]
        try:
            sent = iter(request) if isinstance(request, list) else request
            response, call = kind(method).with_call(sent, timeout=10, metadata=metadata)
        except grpc.RpcError as error:
            context.set_trailing_metadata(error.trailing_metadata())
            context.abort(error.code(), error.details())
        self._drop(self.responses_lost, name, context)
        if self._passes_metadata:
            context.send_initial_metadata([it for it in call.initial_metadata() if it.key.startswith("rangedb-")])
        return response

    def _drop(self, lost, name, context):
        if lost.get(name, 0) > 0:
            lost[name] -= 1
            self.after_loss()
            # The error of a broken connection.
            context.abort(grpc.StatusCode.UNAVAILABLE, "Socket closed")
