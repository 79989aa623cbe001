"""One cluster for several tests, because the start of a cluster costs more than many a test.

`run.py --form core` starts it (`running_for_all`). A test gets it from `shared_cluster`, mounts it,
and works in a directory of its own, while other tests work in theirs. So the test must cause no
fault, change no setting, and read no counter of the servers. It must close its files.

In each other run, such as a second run in the long form, the test gets a cluster of its own.
"""

import contextlib
import os
from pathlib import Path

import harness
import processor_time

# The variable that names the directory of the shared cluster.
DIR_VARIABLE = "EBB_E2E_SHARED_CLUSTER"


class SharedCluster(harness.Cluster):
    """The shared cluster, as one test sees it."""

    def __init__(self):
        super().__init__(os.environ[DIR_VARIABLE])
        self.sandbox = Path(os.environ["EBB_E2E_DIR"])

    def mount(self, name="mnt", *args):
        """Returns the test's directory on a new mount."""
        mount = super().mount(self.sandbox / name, *args)
        directory = mount / self.sandbox.name
        directory.mkdir(exist_ok=True)
        return directory


@contextlib.contextmanager
def shared_cluster():
    if DIR_VARIABLE not in os.environ:
        with harness.cluster() as c:
            yield c
        return
    c = SharedCluster()
    try:
        yield c
    except BaseException:
        print(c.logs(12), flush=True)
        raise
    c.umount_all()


@contextlib.contextmanager
def running_for_all():
    """Runs the cluster for the tests that this process starts. At the end it must be sound."""
    if processor_time.is_wanted():
        processor_time.adopt_orphans()
    with harness.cluster() as c:
        os.environ[DIR_VARIABLE] = str(c.dir)
        yield
        user_before, kernel_before = processor_time.of_children()
    if processor_time.is_wanted():
        processor_time.reap_children()
        user, kernel = processor_time.of_children()
        processor_time.note("the shared cluster", user - user_before, kernel - kernel_before)
