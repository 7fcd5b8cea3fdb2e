"""gRPC servers for fakes, with the delays of `tests.harness.delays`."""

from collections.abc import Callable, Iterator, Sequence
from concurrent.futures import ThreadPoolExecutor
from typing import Any

import grpc

from tests.harness.delays import delay, selected_seed


class _DelayInterceptor(grpc.ServerInterceptor):
    """Delays each response, and each message of a stream."""

    def intercept_service(self, continuation: Callable[[Any], Any], handler_call_details: Any) -> Any:
        handler = continuation(handler_call_details)
        if handler is None:
            return None

        def respond(request: object, context: grpc.ServicerContext) -> object:
            delay()
            response = handler.unary_unary(request, context)
            delay()
            return response

        def stream(request: object, context: grpc.ServicerContext) -> Iterator[object]:
            delay()
            for message in handler.unary_stream(request, context):
                delay()
                yield message

        codecs = (handler.request_deserializer, handler.response_serializer)
        if handler.response_streaming:
            return grpc.unary_stream_rpc_method_handler(stream, *codecs)
        return grpc.unary_unary_rpc_method_handler(respond, *codecs)


def fake_grpc_server(threads: int, options: Sequence[tuple[str, int]] = ()) -> grpc.Server:
    """Return a server that is not started yet. Its methods must take a single request."""
    interceptors = [_DelayInterceptor()] if selected_seed() else []
    return grpc.server(ThreadPoolExecutor(threads), interceptors=interceptors, options=options)
