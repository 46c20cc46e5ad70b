"""The recipes of docs/reference/web.md, with the real frameworks."""

import importlib
import json
import re
import sys
import time
from contextlib import contextmanager
from pathlib import Path
from urllib.error import HTTPError
from urllib.request import urlopen

import psycopg
import pytest
from fastapi.testclient import TestClient

from converge.app import App

PAGE = (Path(__file__).parents[2] / "docs/reference/web.md").read_text()
FILES = dict(re.findall(r"```python\n# (\S+)\n(.*?)```", PAGE, re.DOTALL))
JOBS = """
import asyncio
from converge.app import App
app = App("memory")
@app.task
async def add(a: int, b: int) -> int:
    if a < 0:
        await asyncio.Event().wait()
    return b // a
"""
DJANGO = {
    "mysite/__init__.py": "",
    "shop/__init__.py": "",
    "shop/models.py": """
from django.db import models
class Order(models.Model):
    confirmed = models.BooleanField(default=False)
""",
    "shop/tasks.py": FILES["shop/tasks.py"]
    + """
@app.task
async def count() -> int:
    from shop.models import Order
    return await Order.objects.acount()
""",
    "shop/views.py": FILES["shop/views.py"],
    "mysite/urls.py": """
from django.db import transaction
from django.http import JsonResponse
from django.urls import path
from shop import tasks, views
@transaction.atomic
def rolled_back(request):
    views.place(request)
    raise RuntimeError
urlpatterns = [
    path("place", views.place),
    path("again/<int:order_id>", views.confirm_again),
    path("rolled-back", rolled_back),
    path("count", lambda request: JsonResponse(tasks.count.submit().result(30), safe=False)),
]
""",
}


def write(folder, files):
    for name, text in files.items():
        (folder / name).parent.mkdir(exist_ok=True)
        (folder / name).write_text(text)


def post(url):
    with urlopen(url, b"", timeout=60) as answer:
        return answer.read().decode()


@contextmanager
def fastapi_with_workers(folder, *, limit):
    write(folder, {"jobs.py": JOBS, "web.py": FILES["web.py"].replace("timeout(10)", f"timeout({limit})")})
    importlib.invalidate_caches()
    module = importlib.import_module("web")
    try:
        with TestClient(module.web) as client, client.portal.wrap_async_context_manager(module.app.workers()):
            yield client
    finally:
        del sys.modules["web"], sys.modules["jobs"]


@pytest.mark.quick
def test_fastapi_answers_whatever_its_tasks_do(tmp_path, monkeypatch):
    monkeypatch.syspath_prepend(tmp_path)
    with fastapi_with_workers(tmp_path, limit=20) as client:
        assert client.post("/total?a=2&b=84").json() == 42
        answer = client.post("/total?a=0&b=1")
        assert (answer.status_code, "ZeroDivisionError" in answer.json()["detail"]) == (502, True)
        begun = client.post("/tasks?a=2&b=84").json()
        while client.get(f"/tasks/{begun}").json() != {"state": "completed", "result": 42}:
            time.sleep(0.01)
        assert client.get("/tasks/other").status_code == 404
    with fastapi_with_workers(tmp_path, limit=0.1) as client:
        assert client.post("/total?a=-1&b=1").status_code == 504


@pytest.mark.soak
def test_a_flask_task_has_the_application_context(programs):
    write(programs.folder, {"blog.py": FILES["blog.py"]})
    programs.environ["CONVERGE_STORE"] = "sqlite:tasks.db"
    programs.start("converge.cli", "run", "blog.py")
    url = programs.gunicorn("--preload", "--worker-class=gevent", "blog:web")
    assert post(f"{url}/greet/Ada") == "blog greets Ada"


@pytest.mark.soak
@pytest.mark.parametrize("connections", [{}, {"CONN_MAX_AGE": None, "CONN_HEALTH_CHECKS": True}], ids=["new", "kept"])
@pytest.mark.parametrize(("interface", "worker"), [("wsgi", "gthread"), ("asgi", "asgi")])
def test_django_submits_on_commit_and_survives_a_database_restart(programs, postgres, interface, worker, connections):
    name = f"shop_{interface}_{len(connections)}"
    with psycopg.connect(postgres.url, autocommit=True) as connection:
        connection.execute(f"CREATE DATABASE {name}")
    database = {"ENGINE": "django.db.backends.postgresql", "NAME": name, "USER": "postgres", "HOST": "127.0.0.1"}
    databases = {"default": {**database, "PORT": postgres.port, **connections}}
    settings = f"SECRET_KEY = 'test'\nALLOWED_HOSTS = ['*']\nROOT_URLCONF = 'mysite.urls'\nDATABASES = {databases}"
    write(programs.folder, DJANGO | {"mysite/settings.py": f"{settings}\nINSTALLED_APPS = ['shop']"})
    store = programs.environ["CONVERGE_STORE"] = f"{postgres.url}?schema={name}"
    programs.start("converge.cli", "run", "shop/tasks.py")
    programs.environ["DJANGO_SETTINGS_MODULE"] = "mysite.settings"
    assert programs.start("django", "migrate", "--run-syncdb").wait(60) == 0
    url = programs.gunicorn("--preload", "-k", worker, f"django.core.{interface}:get_{interface}_application()")
    tasks = App(store).tasks

    with pytest.raises(HTTPError, match="500") as refused:
        post(f"{url}/rolled-back")
    refused.value.close()
    assert tasks.find_ids("") == []
    order = json.loads(post(f"{url}/place"))["order"]
    (task_id,) = tasks.find_ids("")
    assert tasks.wait(task_id, 60).result == 1
    assert post(f"{url}/count") == "1"

    postgres.crash()
    postgres.start()
    for _ in range(4):
        task = tasks.wait(json.loads(post(f"{url}/again/{order}"))["task"], 60)
        assert (task.result, task.error) == (1, None)
    assert post(f"{url}/count") == "1"
    tasks.store.close()
