"""The `comb-worker` command.

In `comb-worker run MODULE:NAME`, NAME is a worker, a relay or a function that returns one, and defaults to `worker`.
Modules are also imported from the current directory. If one target ends, the others stop. Django's broken and expired
connections are closed around each call of a handler.
"""

import argparse
import asyncio
import importlib
import inspect
import logging
import os
import sys
from collections.abc import Sequence
from operator import attrgetter
from typing import Protocol, runtime_checkable

from ._errors import CombError, ConfigurationError, WindowLost
from ._logs import log
from ._signals import stop_on_signals


@runtime_checkable
class _Service(Protocol):
    async def run(self, *, signals: bool) -> None: ...

    def stop(self) -> None: ...


def _load(target: str) -> object:
    module_name, _, name = target.partition(":")
    if not module_name or module_name.startswith(".") or module_name.endswith(".py") or os.sep in module_name:
        raise ConfigurationError(f"{target!r} does not name a module; for shop/tasks.py, use shop.tasks:worker")
    try:
        module = importlib.import_module(module_name)
    except ModuleNotFoundError as error:
        if not f"{module_name}.".startswith(f"{error.name}."):
            raise
        raise ConfigurationError(f"there is no module {module_name!r}; run in its directory, or install it") from None
    try:
        found = attrgetter(name or "worker")(module)
    except AttributeError:
        raise ConfigurationError(f"{module_name} has no {name or 'worker'!r}; name its Worker after a colon") from None
    if not inspect.isfunction(found):
        return found
    try:
        inspect.signature(found).bind()
    except TypeError:
        return found
    return found()


async def _run(loaded: dict[str, object]) -> None:
    services: list[_Service] = []
    for target, found in loaded.items():
        service = await found if inspect.isawaitable(found) else found
        if inspect.isclass(service) or not isinstance(service, _Service):
            raise ConfigurationError(f"{target} is not a worker; name a Worker, a relay or a function that returns one")
        services.append(service)

    def stop() -> None:
        for service in services:
            service.stop()

    async def serve(service: _Service) -> None:
        try:
            await service.run(signals=False)
        except WindowLost as error:
            log.critical("%s", error)
            # An orderly exit would wait for other services and for the application's threads.
            os._exit(1)
        finally:
            stop()

    with stop_on_signals(stop):
        log.info("running %s", ", ".join(loaded))
        for error in await asyncio.gather(*map(serve, services), return_exceptions=True):
            if error:
                raise error


def main(argv: Sequence[str] | None = None) -> None:
    parser = argparse.ArgumentParser(prog="comb-worker", description="Runs workers of the Comb queue daemon.")
    summary = "run workers and relays until SIGINT or SIGTERM"
    run = parser.add_subparsers(dest="command", required=True).add_parser("run", help=summary, description=summary)
    run.add_argument("targets", nargs="+", metavar="MODULE:NAME", help="a Worker, a relay or a function returning one")
    run.add_argument("--url", help="sets COMB_URL: the daemon, or a cluster's nodes separated by commas")
    levels = ["debug", "info", "warning", "error"]
    run.add_argument("--log-level", type=str.lower, choices=levels, help="default: info, or the application's setting")
    arguments = parser.parse_args(argv)
    if arguments.url:
        os.environ["COMB_URL"] = arguments.url
    sys.path.insert(0, os.getcwd())
    try:
        if os.environ.get("DJANGO_SETTINGS_MODULE"):
            importlib.import_module("django").setup()
        loaded = {target: _load(target) for target in arguments.targets}
        # After the imports, so that the application's own configuration takes precedence.
        level = (arguments.log_level or "info").upper()
        logging.basicConfig(level=level, format="%(asctime)s %(levelname)s %(name)s: %(message)s")
        if arguments.log_level:
            log.setLevel(level)
        asyncio.run(_run(loaded))
    except CombError as error:
        sys.exit(f"comb-worker: {error}")
    except KeyboardInterrupt:
        sys.exit(130)


if __name__ == "__main__":
    main()
