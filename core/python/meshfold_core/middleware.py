"""Middleware that wraps every publish and delivery of a `Layer`.

A layer offers the `publish` and `observe` methods of its graph. Calls on the graph itself bypass the layer.
The first hook is the outermost. If a hook raises, the call is aborted and the error propagates to the caller.
During a delivery, the error counts as a failure of the observer.
"""

from collections.abc import Callable
from functools import partial
from typing import TYPE_CHECKING, Any, Unpack, cast

from meshfold_core.concurrency.async_functions import reject_async, require_plain
from meshfold_core.errors import WiringError
from meshfold_core.model.event import Event
from meshfold_core.model.route import Route
from meshfold_native import refuse_coroutine

if TYPE_CHECKING:
    from meshfold_core.kernel.edge import Subscription
    from meshfold_core.kernel.kernel import Kernel
    from meshfold_core.model.envelope import Envelope

__all__ = ("Layer", "Middleware")

HOOKS_MAX = 32


class Middleware:
    """The base class for middleware hooks. Override one or both methods.

    Call `call_next` to continue the chain, or omit the call to suppress the event. A hook may modify the
    value and the envelope.
    """

    def publish(
        self, r: Route[Any], value: Any, envelope: dict[str, Any], call_next: Callable[..., Event[Any]]
    ) -> Event[Any]:
        """Intercept a publish.

        `call_next(value, envelope)` publishes the value and returns its event.
        """
        return call_next(value, envelope)

    def deliver(self, event: Event[Any], call_next: Callable[[Event[Any]], Any]) -> Any:
        """Intercept a delivery. `call_next(event)` calls the observer."""
        return call_next(event)


class Layer:
    """A graph wrapped in middleware.

    Events that are published or observed through the layer pass through every hook. The first hook is the
    outermost.

    :raises WiringError: if there are no hooks or more than 32, or one is not a `Middleware`
    """

    def __init__(self, graph: Kernel, *hooks: object) -> None:
        self.graph = graph
        for hook in hooks:
            if not isinstance(hook, Middleware):
                raise WiringError(
                    f"{type(hook).__name__} is not a Middleware",
                    fix="subclass Middleware",
                    item="middleware",
                )
            require_plain("a layer", hook.publish, hook.deliver)
        if not hooks or len(hooks) > HOOKS_MAX:
            raise WiringError(
                f"a layer cannot have {len(hooks)} hooks", fix=f"use 1 to {HOOKS_MAX}", item="middleware"
            )
        self.hooks = cast("tuple[Middleware, ...]", hooks)

    def publish[T](self, r: Route[T], value: T, **envelope: Unpack[Envelope]) -> Event[T]:
        """Publish like `Graph.publish`, through every hook.

        Raises the same errors as `Graph.publish` and of the hooks. A hook may also suppress the event.
        """

        def last(value: Any, envelope: dict[str, Any]) -> Event[Any]:
            return self.graph.publish(r, value, **envelope)

        call_next: Callable[..., Event[Any]] = last
        for hook in reversed(self.hooks):
            call_next = partial(_publish, hook, r, call_next)
        return call_next(value, dict(envelope))

    def observe[T](self, r: Route[T], fn: Callable[[Event[T]], Any], **options: Any) -> Subscription:
        """Observe a route like `Graph.observe`. Each event passes every hook before `fn` is called.

        :raises WiringError: if `fn` is async, because hooks cannot await it
        """
        reject_async(fn, "middleware", "use a plain function, or pass it to `graph.observe`")

        def last(event: Event[T]) -> Any:
            result = fn(event)
            refuse_coroutine(result)
            return result

        call_next: Callable[[Event[Any]], Any] = last
        for hook in reversed(self.hooks):
            call_next = partial(_deliver, hook, call_next)

        def delivered(event: Event[T]) -> None:
            call_next(event)

        hooks = ", ".join(type(hook).__name__ for hook in self.hooks)
        delivered.__qualname__ = f"{getattr(fn, '__qualname__', 'observer')} behind {hooks}"
        return self.graph.observe(r, delivered, **options)


def _publish(
    hook: Middleware,
    r: Route[Any],
    call_next: Callable[..., Event[Any]],
    value: Any,
    envelope: dict[str, Any],
) -> Event[Any]:
    return hook.publish(r, value, dict(envelope), call_next)


def _deliver(hook: Middleware, call_next: Callable[[Event[Any]], Any], event: Event[Any]) -> Any:
    return hook.deliver(event, call_next)
