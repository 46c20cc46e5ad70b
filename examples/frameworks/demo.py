"""Serves the partner's agent on a free port for as long as `converge run` runs converge.toml."""

import os
import signal
import socket
import subprocess
import sys
import threading
from pathlib import Path

import uvicorn
from partner import web_app


def main() -> int:
    listener = socket.create_server(("127.0.0.1", 0))
    url = f"http://127.0.0.1:{listener.getsockname()[1]}"
    server = uvicorn.Server(uvicorn.Config(web_app(url), log_level="warning"))
    serving = threading.Thread(target=server.run, args=([listener],), daemon=True)
    serving.start()

    config = Path(__file__).with_name("converge.toml")
    command = [sys.executable, "-m", "converge.cli", "run", config, "--set", f"agents.2.url={url}"]
    if sys.stdin.isatty():
        print("The dashboard stays up until you press Ctrl-C.", flush=True)
    else:
        command += ["--set", "run.until=customers"]
    offline = {"PYDANTIC_AI_NO_BANNER": "1", "PYDANTIC_AI_NO_VERSION_CHECK": "1"}
    with subprocess.Popen(command, env=os.environ | offline) as run:  # noqa: S603  # our own command
        signal.signal(signal.SIGINT, signal.SIG_IGN)  # Ctrl-C reaches the run too
        signal.signal(signal.SIGTERM, lambda *_: run.terminate())
    server.should_exit = True
    serving.join()
    return 0 if run.returncode == 130 else run.returncode


if __name__ == "__main__":
    sys.exit(main())
