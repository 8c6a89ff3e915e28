"""A gateway whose watches follow a script."""

from concurrent import futures

import grpc
from rangedb.status_pb2 import Status
from rangedb.v1 import errors_pb2, key_value_pb2, key_value_pb2_grpc


def response(version, *changes):
    """A response with puts, each given as key and version."""
    puts = [
        key_value_pb2.Change(kind=key_value_pb2.CHANGE_KIND_PUT, key=key.encode(), version=of) for key, of in changes
    ]
    return key_value_pb2.WatchResponse(changes=puts, version=version)


class ScriptedGateway(key_value_pb2_grpc.KeyValueServicer):
    """Each Watch call takes the next element of `streams`: its responses, and after them the detail of its error.

    Without a detail, the stream ends like a broken connection. `requests` has the requests received, and
    `cluster_ids` the clusters that they named.
    """

    def __init__(self, *streams):
        self.requests = []
        self.cluster_ids = []
        self.placement_required = []
        self._streams = list(streams)
        self._server = grpc.server(futures.ThreadPoolExecutor(4))
        key_value_pb2_grpc.add_KeyValueServicer_to_server(self, self._server)
        self.address = f"127.0.0.1:{self._server.add_insecure_port('127.0.0.1:0')}"

    def __enter__(self):
        self._server.start()
        return self

    def __exit__(self, *_):
        self._server.stop(None).wait()

    def Watch(self, request, context):
        self.requests.append(request)
        self.cluster_ids.append(dict(context.invocation_metadata()).get("rangedb-cluster-id"))
        self.placement_required.append(dict(context.invocation_metadata()).get("rangedb-require-placement"))
        context.send_initial_metadata((("rangedb-cluster-id", "c1"),))
        responses, detail = self._streams.pop(0)
        yield from responses
        if detail is None:
            context.abort(grpc.StatusCode.UNAVAILABLE, "Socket closed")
        status = Status(message="as scripted")
        status.details.add().Pack(errors_pb2.ErrorDetail(**detail))
        context.set_trailing_metadata((("grpc-status-details-bin", status.SerializeToString()),))
        context.abort(grpc.StatusCode.OUT_OF_RANGE, status.message)
