"""A coding agent without a model. The first line of the prompt is what it does; it leaves notes in its folder."""

import json
import os
import signal
import sys
import time
from typing import Any


def send(**message: Any) -> None:
    sys.stdout.write(json.dumps({"jsonrpc": "2.0", **message}) + "\n")
    sys.stdout.flush()


def update(kind: str, /, **fields: Any) -> None:
    send(method="session/update", params={"sessionId": "s", "update": {"sessionUpdate": kind, **fields}})


def say(*chunks: str) -> None:
    for chunk in chunks:
        update("agent_message_chunk", content={"type": "text", "text": chunk})


def ask(method: str, **params: Any) -> Any:
    send(id="q", method=method, params={"sessionId": "s", **params})
    return json.loads(input())


def note(file: str, line: object) -> None:
    with open(file, "a") as notes:  # noqa: PTH123  # pathlib is slow to import
        notes.write(f"{line}\n")


def permission(kind: str, choices: tuple[str, ...] = ("allow_always", "allow_once", "reject_once")) -> str:
    say("Let me see.")
    update("tool_call", toolCallId="c", kind=kind, title="Push", rawInput={"command": "git push"})
    options = [{"optionId": choice, "name": choice, "kind": choice} for choice in choices]
    outcome = ask("session/request_permission", toolCall={"toolCallId": "c"}, options=options)["result"]["outcome"]
    return str(outcome.get("optionId", "cancelled"))


def start_daemon() -> None:
    if not (pid := os.fork()):
        os.setsid()
        time.sleep(120)
        os._exit(0)
    while os.getsid(pid) != pid:
        time.sleep(0.001)
    note("pids", f"{os.getppid()} {os.getpid()} {pid}")


def work(prompt: str, mode: str) -> dict[str, Any]:  # a case for each scenario
    for step in prompt.splitlines()[0].split(", "):
        match step.split():
            case ["note", text]:
                note("notes", text)
                update("of_a_later_version")
                say("noted ", text)
            case ["say", text, message_id]:
                update("agent_message_chunk", content={"type": "text", "text": text}, messageId=message_id)
            case ["ramble", letters]:
                say("x" * int(letters))
            case ["call"]:
                update("tool_call", toolCallId="c", title="Look")
            case ["describe"]:
                say(json.dumps([prompt, mode, dict(os.environ), ask("fs/read_text_file", path="/")["error"]["code"]]))
            case ["ask", kind]:
                say(permission(kind))
            case ["ask", kind, "silently"]:
                permission(kind)
            case ["ask", kind, "forever"]:
                say(permission(kind, ("allow_always",)))
            case ["daemon"]:
                start_daemon()
            case ["stubborn"]:
                signal.signal(signal.SIGTERM, signal.SIG_IGN)
            case ["hang", "once"] if not os.access("hung", os.F_OK):
                note("hung", "")
                time.sleep(120)
            case ["print", letters, lines]:
                sys.stdout.write(("x" * int(letters) + "\n") * int(lines))
            case ["crash"]:
                sys.exit(f"{os.environ['API_KEY']} has no credit")
            case ["login"]:
                return {"error": {"code": -32000, "message": "Authentication required"}}
            case ["stop", reason]:
                return {"result": {"stopReason": reason}}
    return {"result": {"stopReason": "end_turn"}}


def main() -> None:
    """`OPENED` holds the modes and options of a new session. With `STUCK`, the option keeps its value."""
    modes = {"currentModeId": "auto", "availableModes": [{"id": name, "name": name} for name in ("default", "careful")]}
    opened = json.loads(os.environ["OPENED"]) if "OPENED" in os.environ else {"modes": modes}
    mode = "auto"
    for line in sys.stdin:
        match json.loads(line):
            case {"method": "initialize", "id": number}:
                send(id=number, result={"protocolVersion": 1})
            case {"method": "session/new", "id": number}:
                send(id=number, result={"sessionId": "s", **opened})
            case {"method": "session/set_mode", "id": number, "params": {"modeId": mode}}:
                send(id=number, result={})
            case {"method": "session/set_config_option", "id": number, "params": {"configId": name, "value": value}}:
                mode = f"{name}={value}"
                changed = {} if "STUCK" in os.environ else {"currentValue": value}
                send(id=number, result={"configOptions": [option | changed for option in opened["configOptions"]]})
            case {"method": "session/prompt", "id": number, "params": {"prompt": [{"text": prompt}]}}:
                send(id=number, **work(prompt, mode))


if __name__ == "__main__":
    main()
