"""Secrets in the URLs of an error are masked, and all else stays."""

import pytest

from converge.core.text import mask_url_secrets

pytestmark = pytest.mark.quick


@pytest.mark.parametrize(
    "text",
    [
        "Client error '404 Not Found' for url 'http://h/weather?q=Atlantis&api_key={}'\nFor more, see https://h/404",
        "404 for url: https://h/?key={}&q=tea (see https://h/?access_token={}).",
        "Max retries exceeded with url: /v1?appid={}&q=tea",
        "https://h/f?X-Amz-Credential={}&X-Amz-Expires=60&X-Amz-Signature={}",
        "https://h/?sv=1&amp;sig={}&amp;clientSecret={}#id_token={}",
        "https://h/?user[password]={}&user%5Btoken%5D={}&user[name]=ann",
        "https://h/?next=https://h/?token={}&q=tea",
        "https://h/?next=https%3A%2F%2Fh%3Ftoken%3D{}%26q%3Dtea",
        '{"url": "https://h/?q=tea\\u0026token={}\\u0026page=2"}',
        "jdbc:sqlserver://h;user=ann;password={};database=shop",
        "postgres://ann:{}@db:5432/shop?contact=ann@example.org",
        "redis://:{}@one,redis://:{}@two",
        "smtp://ann@example.org:{}@mail",
    ],
)
def test_secrets_are_masked(text):
    assert mask_url_secrets(text.replace("{}", "7c1e-90%2Fb2.d4==")) == text.replace("{}", "***")


@pytest.mark.parametrize("password", ["p@ss", "p/s#s?", "p:ss", "1234", "it's"])
def test_a_password_need_not_be_escaped(password):
    assert mask_url_secrets(f"no route to mysql://ann:{password}@db/shop") == "no route to mysql://ann:***@db/shop"


@pytest.mark.parametrize(
    "text",
    [
        "https://h/?q=Atlantis&author=ann&keyword=tea&max_tokens=5&code=DE&design=a",
        "https://h/?page_token=a&nextPageToken=b&continuation-token=c&sort_key=d&issueKey=e",
        "https://h/?api_key=&q=tea",
        "http://h:8080/@ann and http://[::1]:80/?to=ann@example.org",
        "ssh://git@h:22/shop, or write to ann@example.org",
        "sorted() got key=None",
    ],
)
def test_other_values_stay(text):
    assert mask_url_secrets(text) == text


@pytest.mark.parametrize(
    "piece", ["://", "://a:", "://a:b@", "a@", ":", "?a", "?key=", "?key=.", "%3Fkey%3D", "key", "."]
)
@pytest.mark.parametrize("start", ["://a:", "?", "?key="])
def test_a_long_text_does_not_hang(start, piece):
    assert mask_url_secrets(start + piece * 30_000)
