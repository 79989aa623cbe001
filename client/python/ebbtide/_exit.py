"""Ends the sessions of a process that exits, so that no other client waits for them to expire.

A child of `multiprocessing` ends with `os._exit`, which skips `atexit`. But `multiprocessing` runs
its own finalizers in each process, also in the first. Those with a negative priority run after the
children have ended, so a job outlives its workers.
"""

import errno
import multiprocessing
import multiprocessing.util
import os
import sys
import threading

from . import _native

# The process that has ended its sessions.
_disconnected_pid = 0


def refuse_daemons() -> None:
    """Raises in a daemon thread after the process has ended its sessions. That thread would begin a
    new session, and never end it. A late exit handler may still connect again."""
    if _disconnected_pid and _disconnected_pid == os.getpid() and threading.current_thread().daemon:
        raise OSError(errno.ECANCELED, "the interpreter is exiting: end this thread before that")


def _disconnect() -> None:
    global _disconnected_pid
    _disconnected_pid = os.getpid()
    if call := _native.disconnect_all():
        try:
            call.wait()
        except OSError as e:
            print(f"ebbtide: puts with sync=False may be lost: {e}", file=sys.stderr)


def _register_exit_handlers(_: object = None) -> None:
    multiprocessing.util.Finalize(None, _disconnect, exitpriority=-100)
    # A spawned child has no parent yet while it imports the main module.
    is_starting = getattr(multiprocessing.current_process(), "_inheriting", False)
    if multiprocessing.parent_process() or is_starting:
        # `with Pool()` ends its idle workers by SIGTERM.
        _native.disconnect_at_sigterm()


def install() -> None:
    """Registers the exit handlers, here and in each child. A finalizer runs only in the process
    that has registered it, and `multiprocessing` clears all finalizers in a new child."""
    _register_exit_handlers()
    os.register_at_fork(after_in_child=_register_exit_handlers)
    multiprocessing.util.register_after_fork(_native, _register_exit_handlers)
