"""The files in `deploy` fit their schemas, and their commands serve a chat. No test uses a container engine."""

import json
import re
import shutil
import subprocess
from contextlib import ExitStack
from dataclasses import dataclass

import httpx
import pytest
import yaml
from local_postgres import LocalPostgres

from converge.testing.llm import Answer, FunctionCall
from tests.docs.reader import ROOT, environment, eventually, free_port
from tests.llm.providers.loopback import LoopbackVendor

pytestmark = pytest.mark.quick

DEPLOY = ROOT / "deploy"
VALIDATORS = {  # both bring their schemas, and need no network
    "compose.yaml": ["check-jsonschema", "--builtin-schema", "vendor.compose-spec"],
    "kubernetes.yaml": ["kubernetes-validate", "--strict"],
}
LOGIN = """
def login(request):
    return customer("ann") if request.cookies.get("session") == "secret" else None
"""


@dataclass
class Container:
    command: list[str]
    probes: list[list[str]]
    variables: dict[str, str | None]  # None stands for a value from a Secret
    kill_after_sec: int
    gets_all_secrets: bool


def read_compose():
    image_probe, image_command = map(json.loads, re.findall(r"CMD (.*)", (DEPLOY / "Dockerfile").read_text()))
    services = yaml.safe_load((DEPLOY / "compose.yaml").read_text())["services"]
    del services["db"]
    containers = {}
    for name, service in services.items():
        probe = service["healthcheck"]["test"][1:] if "healthcheck" in service else image_probe
        kill_after_sec = int(service.get("stop_grace_period", "10s").removesuffix("s"))
        command = service.get("command", image_command)
        containers[name] = Container(command, [probe], service["environment"], kill_after_sec, "env_file" in service)
    return containers


def command_of(probe):
    if "exec" in probe:
        return probe["exec"]["command"]
    url = "http://127.0.0.1:{port}{path}".format(**probe["httpGet"])
    return ["curl", "--silent", "--fail", "--header", "Host: pod.example.org", url]  # a probe comes from outside


def read_kubernetes():
    containers = {}
    for resource in yaml.safe_load_all((DEPLOY / "kubernetes.yaml").read_text()):
        if resource["kind"] != "Deployment":
            continue
        pod = resource["spec"]["template"]["spec"]
        (container,) = pod["containers"]
        probes = [command_of(value) for key, value in container.items() if key.endswith("Probe")]
        variables = {variable["name"]: variable.get("value") for variable in container["env"]}
        kill_after_sec = pod.get("terminationGracePeriodSeconds", 30)
        gets_all = "envFrom" in container
        containers[container["name"]] = Container(container["command"], probes, variables, kill_after_sec, gets_all)
    return containers


@pytest.mark.slow
@pytest.mark.parametrize("name", VALIDATORS)
def test_the_file_fits_its_schema_and_a_misspelt_copy_does_not(name, tmp_path):
    def is_valid(file):
        return subprocess.run([*VALIDATORS[name], file], env=environment(tmp_path)).returncode == 0

    assert is_valid(DEPLOY / name)
    misspelt = tmp_path / name
    misspelt.write_text((DEPLOY / name).read_text().replace("replicas:", "replica:"))
    assert not is_valid(misspelt)


@pytest.mark.parametrize("read", [read_compose, read_kubernetes])
def test_a_worker_has_time_to_stop_before_it_is_killed(read):
    worker = read()["worker"]
    assert worker.kill_after_sec >= int(worker.variables["CONVERGE_RUN__GRACE_SEC"]) + 20


@pytest.mark.parametrize("read", [read_compose, read_kubernetes])
def test_only_the_workers_get_a_new_secret_and_they_do_not_get_the_key_of_the_dashboard(read):
    containers = read()
    assert [name for name, container in containers.items() if container.gets_all_secrets] == ["worker"]
    assert containers["worker"].variables["CONVERGE_DASHBOARD_KEY"] == ""


@pytest.mark.parametrize("read", [read_compose, read_kubernetes])
@pytest.mark.parametrize("name", ["worker", "chat"])
def test_a_container_needs_the_name_of_the_model(read, name):
    model = read()[name].variables["DESK_MODEL"]
    assert model is None or model.startswith("${DESK_MODEL:?")


@pytest.mark.soak
@pytest.mark.parametrize("read", [read_compose, read_kubernetes])
def test_the_commands_pass_their_probes_and_serve_a_chat(read, tmp_path):
    image = tmp_path / "image"
    subprocess.run(["converge", "init", "--chat", image], env=environment(tmp_path), check=True)
    web = image / "web.py"
    web.write_text(web.read_text().replace('login = customer("ann")', LOGIN))
    with (image / "converge.toml").open("a") as config:
        config.write('\n[alerts]\nwebhook = { env = "SLACK_WEBHOOK_URL" }\n')
    ports = {port: free_port() for port in ("7400", "8000", "9464")}

    def on_loopback(command):
        words = [word.replace("0.0.0.0", "127.0.0.1") for word in command]
        return [re.sub("|".join(ports), lambda port: ports[port[0]], word) for word in words]

    def passes(probe):
        return eventually(lambda: subprocess.run(on_loopback(probe), env=environment(tmp_path)).returncode == 0)

    with LocalPostgres() as postgres, LoopbackVendor("openai") as vendor, ExitStack() as running:
        refund = FunctionCall("refund", {"euros": 30})
        vendor.will(Answer("", calls=(refund,), finish="tool_calls"), Answer("It is paid."))
        secrets = {
            "CONVERGE_STORE": postgres.url,
            "CONVERGE_DASHBOARD_KEY": "a-key-for-this-test",
            "PGPASSWORD": "unused",
            "DESK_MODEL": "openai:m",
            "OPENAI_API_KEY": "sk-0123456",
            "OPENAI_BASE_URL": vendor.url,
            "SLACK_WEBHOOK_URL": f"http://127.0.0.1:{ports['7400']}/no-such-hook",
        }
        for name, container in read().items():
            variables = {**secrets} if container.gets_all_secrets else {}
            for key, value in container.variables.items():
                variables[key] = "" if value == "" else secrets.get(key, value)
            folder = shutil.copytree(image, tmp_path / name)
            process = subprocess.Popen(on_loopback(container.command), cwd=folder, env=environment(folder) | variables)
            running.callback(process.wait, container.kill_after_sec)
            running.callback(process.terminate)
            assert all(passes(probe) for probe in container.probes), name

        url = f"http://127.0.0.1:{ports['8000']}/v1/chat/completions"
        body = {"model": "desk", "messages": [{"role": "user", "content": "refund 30"}]}
        assert "It is paid." in httpx.post(url, json=body, cookies={"session": "secret"}, timeout=60).text
        assert "paid 30 euros to ann" in str(vendor.seen[-1])
        assert httpx.post(url, json=body).status_code == 401
        assert httpx.get(f"http://127.0.0.1:{ports['7400']}/metrics").status_code == 401
