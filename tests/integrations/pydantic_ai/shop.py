"""An ordinary Pydantic AI agent with a scripted model. Child processes load this module too."""

from pydantic_ai import Agent, ModelResponse, RequestUsage, TextPart, ToolCallPart
from pydantic_ai.models.function import FunctionModel

from converge.app import App
from converge.core.tools import current_call

JOB = ([("look_up", {"item": "tea"}), ("look_up", {"item": "jam"})], [("pay", {"amount": 7})], "Paid.")


def app_in(folder, settings="", store="memory"):
    """Return an app whose converge.toml has `settings`."""
    (folder / "converge.toml").write_text(settings)
    return eval(f"App({store!r})", {"App": App, "__file__": str(folder / "shop.py"), "__name__": "shop"})


def record_of(app, handle):
    return app.tasks._tasks.read(handle.id)[0]


class Shop:
    """`agent` makes the calls of each turn of `script`, or answers with its text. The lists show what has happened."""

    def __init__(self, script=JOB, *, model_name="gpt-4o-mini", approval=False, **options):
        self.script, self.asked, self.settings, self.lookups, self.payments = script, [], [], [], []
        self.model = FunctionModel(self.reply, model_name=model_name)
        self.agent = Agent(self.model, **options)
        self.agent.tool_plain(self.look_up)
        self.agent.tool_plain(requires_approval=approval)(self.pay)

    async def reply(self, messages, info):
        self.asked.append(messages)
        self.settings.append(info.model_settings)
        step = self.script[min(sum(each.kind == "response" for each in messages), len(self.script) - 1)]
        step = await step() if callable(step) else step
        parts = [TextPart(step)] if isinstance(step, str) else [ToolCallPart(*call) for call in step]
        return ModelResponse(parts, usage=RequestUsage(input_tokens=100, output_tokens=10))

    def look_up(self, item: str) -> int:
        self.lookups.append(item)
        return len(item)

    async def pay(self, amount: int) -> str:
        self.payments.append((amount, current_call().once_key))
        return "paid"

    @property
    def told(self):
        """What the model was told last."""
        return str(self.asked[-1][-1].parts[0].content)
