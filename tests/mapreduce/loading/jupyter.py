"""A real Jupyter kernel."""

import psutil
import pytest
from support import WATCHDOG, eventually, import_or_skip, is_running


@pytest.fixture
def cell(request, tmp_path, monkeypatch):
    """Function that runs a cell in a Jupyter kernel, and returns all that it shows."""
    import_or_skip("ipykernel", "test-extras")
    for name in ("IPYTHONDIR", "JUPYTER_DATA_DIR", "JUPYTER_RUNTIME_DIR"):
        monkeypatch.setenv(name, str(tmp_path / "jupyter"))
    monkeypatch.setenv("JUPYTER_PLATFORM_DIRS", "1")
    from jupyter_client import KernelManager

    transport = getattr(request, "param", "ipc")
    manager = KernelManager(transport=transport, ip="kernel" if transport == "ipc" else "127.0.0.1")
    manager.start_kernel()
    client = manager.client()

    def run_cell(text):
        shown = []
        client.execute_interactive(
            text, timeout=WATCHDOG, output_hook=shown.append, stop_on_error=False
        )
        contents = [message["content"] for message in shown]
        return "".join(one.get("text") or one.get("evalue", "") for one in contents)

    try:
        client.start_channels(hb=False)
        client.wait_for_ready(WATCHDOG)
        yield run_cell
    finally:
        client.stop_channels()  # also if the kernel has died, or ZeroMQ would wait for them forever
        family = psutil.Process(manager.provisioner.pid).children(recursive=True)
        manager.shutdown_kernel(now=True)
    eventually(lambda: not any(map(is_running, family)))
