"""A model of Pydantic AI with a fixed reply."""

from pydantic_ai.messages import ModelResponse, TextPart
from pydantic_ai.models.function import FunctionModel


class Scripted(FunctionModel):
    """Replies "Yes, sure.", or with `response`; `asked` has the requests."""

    def __init__(self, response=None, **options):
        self.asked = []

        async def whole(messages, info):
            self.asked.append((messages, info))
            if isinstance(response, Exception):
                raise response
            return response or ModelResponse([TextPart("Yes, sure.")])

        async def streamed(messages, info):
            self.asked.append((messages, info))
            yield "Yes, "
            if isinstance(response, Exception):
                raise response
            yield "sure."

        super().__init__(whole, stream_function=streamed, **options)
