"""Counts the processor time of a test, with that of all processes which it has started.

Linux adds the time of a process to that of the process which waits for it. Servers and mounts
detach themselves, so init would wait for them. A subreaper (prctl(2)) takes init's place.
"""

import contextlib
import ctypes
import os
import resource
import signal
import time

PR_SET_CHILD_SUBREAPER = 36
# The variable that names the file of costs. scripts/lib/note_cost describes its lines.
FILE_VARIABLE = "EBB_COSTS"


def is_wanted():
    return FILE_VARIABLE in os.environ


def adopt_orphans():
    if ctypes.CDLL(None, use_errno=True).prctl(PR_SET_CHILD_SUBREAPER, ctypes.c_ulong(1)) != 0:
        raise OSError(ctypes.get_errno(), "cannot become a subreaper")


def reap_children():
    """Waits for all children, for at most a second. Those that live longer are not counted."""
    deadline = time.monotonic() + 1
    with contextlib.suppress(ChildProcessError):
        while time.monotonic() < deadline:
            if os.waitpid(-1, os.WNOHANG)[0] == 0:
                time.sleep(0.01)  # The pause between two polls.


def of_children():
    """The seconds in user mode and in the kernel of all children that were waited for."""
    usage = resource.getrusage(resource.RUSAGE_CHILDREN)
    return usage.ru_utime, usage.ru_stime


def note(name, user_seconds, kernel_seconds):
    with open(os.environ[FILE_VARIABLE], "a") as file:
        print(f"{user_seconds:.3f} {kernel_seconds:.3f} {name}", file=file)


def continue_in_counted_child(name):
    """Forks, and returns only in the child. The parent passes run.py's signals on, notes the time
    of all its descendants, and ends as the child has ended."""
    adopt_orphans()
    child = os.fork()
    if child == 0:
        return

    def pass_on(number, _):
        with contextlib.suppress(ProcessLookupError):
            os.kill(child, number)

    signal.signal(signal.SIGTERM, pass_on)
    signal.signal(signal.SIGUSR1, pass_on)
    ended = None
    while ended != child:
        ended, status = os.wait()
    reap_children()
    note(name, *of_children())
    if os.WIFSIGNALED(status):
        cause = signal.strsignal(os.WTERMSIG(status))
        print(f"FAIL {name}: a signal ended it: {cause}", flush=True)
        os._exit(1)
    os._exit(os.WEXITSTATUS(status))
