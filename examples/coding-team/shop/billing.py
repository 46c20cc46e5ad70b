def total(prices: list[int]) -> int:
    """The sum of prices, in cents."""
    return sum(prices)
