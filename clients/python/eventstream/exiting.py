"""Finishes the work of clients when the program exits, and reports the failures that it has not seen.

This runs after the program's threads and all its `atexit` handlers, which may still publish, and while the library's
daemon threads are alive. A signal that kills the process, or `os._exit`, skips it.
"""

import atexit
import contextlib
import os
import sys
import threading
import time
import weakref
from collections.abc import Callable
from typing import Any, TextIO

from . import failures
from .forking import after_fork

INTERRUPT_SECONDS = 1.0
"""How long a client still waits for acknowledgements after Ctrl-C."""
_EXIT_STATUS = 120
"""Python's exit status if it cannot flush its output."""

_finishers: weakref.WeakKeyDictionary[Any, tuple[bool, Callable[[Any], None]]] = weakref.WeakKeyDictionary()
_is_registered = False
_is_exiting = False
after_fork(_finishers.clear)


def finish_at_exit[Owner](owner: Owner, finish: Callable[[Owner], None], *, is_early: bool = False) -> None:
    """Calls `finish` at exit, unless `owner` is gone by then, or the process is the child of a later fork. An owner
    `is_early` if it runs callbacks, which may use the others."""
    global _is_registered
    _finishers[owner] = is_early, finish
    if not _is_registered:
        handler = _LastHandler()
        atexit.register(handler)
        handler.is_armed = _is_registered = True


def wait_seconds() -> float | None:
    """Returns the timeout for acknowledgements at exit."""
    return INTERRUPT_SECONDS if isinstance(getattr(sys, "last_exc", None), KeyboardInterrupt) else None


def suspend_daemon_thread() -> None:
    """Blocks a daemon thread of a program that is exiting. Python is about to stop it, so an error would be noise."""
    while _is_exiting and threading.current_thread().daemon:
        time.sleep(3600)


class _LastHandler:
    """Works in its finalizer, because `atexit` releases its handlers after it has run them all. That includes those
    that were registered too late to be called."""

    is_armed = False
    """False if a signal handler has interrupted the registration."""

    def __call__(self) -> None:
        pass

    def __del__(self) -> None:
        global _is_registered, _is_exiting
        if not self.is_armed:
            return
        # A child of `multiprocessing` releases the handlers that it has inherited, and then registers its own.
        _is_registered = False
        _is_exiting = len(_finishers) > 0
        errors: list[BaseException] = []
        # `keyrefs` makes a copy, so other threads may still add owners.
        owners = [owner for reference in _finishers.keyrefs() if (owner := reference()) is not None]
        owners.sort(key=lambda owner: _finishers[owner][0])
        while owners:
            try:
                _finishers[owners[-1]][1](owners[-1])
            except SystemExit:
                continue  # a signal handler requests the exit that is already in progress
            except BaseException as error:
                errors.append(error)
            owners.pop()
        errors += failures.take_all()
        if errors:
            _fail_exit(errors)


class _Unflushable:
    """A standard stream whose `flush` fails. Python then exits with an error status, but completes its cleanup."""

    closed = False
    """Python does not flush a closed stream."""

    def __init__(self, stream: TextIO | None) -> None:
        self._stream = stream

    def __getattr__(self, name: str) -> Any:
        return getattr(self._stream, name)

    def flush(self) -> None:
        if self._stream is not None:
            self._stream.flush()
        if sys._getframe().f_back is None:  # the interpreter is the caller
            raise OSError("events were not stored")


def _fail_exit(errors: list[BaseException]) -> None:
    stream = sys.stderr
    sys.stderr = _Unflushable(stream)
    if stream is not None:
        for error in errors:
            text = "; ".join([str(error) or type(error).__name__, *getattr(error, "__notes__", ())])
            with contextlib.suppress(OSError, ValueError):  # the stream is broken or closed
                print(f"eventstream: events may not be stored: {text}", file=stream, flush=True)
    # A forked child of `multiprocessing` calls `os._exit` next, with a status that it has already chosen.
    processes = sys.modules.get("multiprocessing")
    if processes and processes.parent_process() and processes.get_start_method(allow_none=True) != "spawn":
        os._exit(_EXIT_STATUS)
