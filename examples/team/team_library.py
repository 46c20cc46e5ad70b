"""A few pages about tea, in place of a search engine. Their addresses are made up."""

import re

from converge.app import tool

PAGES = {
    "Brewing green tea": "Brew green tea at 70 to 80 °C for two minutes. Hotter water makes it bitter.",
    "Brewing black tea": "Brew black tea with boiling water for three to five minutes.",
    "Brewing oolong": "Brew oolong at about 90 °C. The same leaves give several short infusions.",
    "Caffeine in tea": "A cup of tea has about half the caffeine of coffee, and green tea has less than black tea.",
    "Storing tea": "Store tea in a closed tin, away from light, heat and strong smells.",
    "Advertisement": "Buy now! Brew our miracle blend of green, black and oolong.",
}


def words_in(text: str) -> set[str]:
    return set(re.findall(r"[a-z]+", text.lower()))


@tool
async def search(query: str) -> list[dict[str, str]]:
    """Return the pages of the library that have all words of the query. Use one or two words."""
    titles = [title for title, text in PAGES.items() if words_in(query) <= words_in(f"{title} {text}")]
    return [{"title": title, "url": _url_of(title), "text": PAGES[title]} for title in titles]


def _url_of(title: str) -> str:
    return f"https://tea.example/{title.lower().replace(' ', '-')}"
