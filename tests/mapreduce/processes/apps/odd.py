"""A job that does something odd to its process, once, at the record that holds `marker`."""

import os
import subprocess
import sys

from slow import Poison


class Odd(Poison):
    """Counts words; `what` names the method that is called at the marked record."""

    def suffer(self):
        getattr(self, self.settings["what"])()

    def fork_and_exit(self):
        """The child leaves through the engine's code, and its exit code is the one it gave."""
        pid = os.fork()
        if not pid:
            sys.exit(3)
        assert os.waitstatus_to_exitcode(os.waitpid(pid, 0)[1]) == 3

    def fork_and_return(self):
        """The child goes on with the record, as if it were the worker."""
        pid = os.fork()
        if pid:
            assert os.waitstatus_to_exitcode(os.waitpid(pid, 0)[1]) == 0

    def close_descriptors(self):
        os.closerange(3, 256)

    def leave_a_child(self):
        """The child outlives the job and holds its pipes."""
        child = subprocess.Popen(["sleep", "60"], close_fds=False)
        print("left", child.pid, flush=True)

    def change_folder(self):
        os.chdir("/")
