"""What a call costs. List prices come with the package genai-prices, which is never asked to use the network."""

from __future__ import annotations

from functools import lru_cache
from typing import TYPE_CHECKING

from converge.extensions.llm.chat import Usage

if TYPE_CHECKING:
    from converge.extensions.llm._agent.budget import Budget

__all__ = ["cost_of"]


def cost_of(usage: Usage, prices: Budget | None, *models: str) -> float | None:
    """Return the cost at `prices`, else in US dollars for the first known one of `models`, else None."""
    if prices is not None and prices.has_prices:
        return prices.cost(usage)
    return next((_list_price(usage, model) for model in models if _is_known(model)), None)


@lru_cache(256)
def _is_known(model: str) -> bool:
    return model not in ("", "scripted") and _list_price(Usage(1, 1), model) is not None


def _list_price(usage: Usage, model: str) -> float | None:
    import genai_prices  # takes a third of a second

    tokens = genai_prices.Usage(
        input_tokens=max(usage.input_tokens, usage.cached_tokens + usage.cache_write_tokens),
        output_tokens=usage.output_tokens,
        cache_read_tokens=usage.cached_tokens,
        cache_write_tokens=usage.cache_write_tokens,
    )
    try:
        return float(genai_prices.calc_price(tokens, model).total_price)
    except LookupError:
        return None
