"""Functions that start a span with the OpenTelemetry SDK, and return where it is in its trace."""

from opentelemetry.sdk.trace import TracerProvider
from opentelemetry.sdk.trace.sampling import ALWAYS_ON, ParentBased

from converge.app import App

app = App()
tracer = TracerProvider(ParentBased(ALWAYS_ON)).get_tracer("jobs")


def place() -> dict[str, str | bool | None]:
    with tracer.start_as_current_span("inner") as span:
        ids, parent = span.get_span_context(), getattr(span, "parent", None)
        return {
            "trace": f"{ids.trace_id:x}",
            "parent": parent and f"{parent.span_id:x}",
            "sampled": span.is_recording(),
        }


@app.task
async def in_coroutine() -> dict:
    return place()


@app.task
def in_process() -> dict:
    return place()


@app.step
def step() -> dict:
    return place()


@app.workflow
async def in_step() -> dict:
    return await step()


@app.workflow
async def in_durable_subtask() -> dict:
    return await in_coroutine.submit()


@app.task
def in_subtask_of_process() -> dict:
    return in_coroutine.submit().result(30)


@app.agent
def in_thread() -> dict:
    return place()


@app.task
async def below_own_span() -> tuple[str, dict]:
    with tracer.start_as_current_span("own") as span:
        return f"{span.get_span_context().span_id:x}", await in_coroutine.submit()
