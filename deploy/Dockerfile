FROM python:3.15-slim
COPY dist /dist
RUN pip install --no-cache-dir /dist/converge_core-*.whl /dist/converge_commands-*.whl /dist/converge_storage_*.whl \
    /dist/converge_dashboard-*.whl /dist/converge_chat-*.whl /dist/converge_llm-*.whl
# A step of its own: with the extra in the line above, pip can look for converge-llm on the package index.
RUN pip install --no-cache-dir /dist/converge_core-*.whl "$(echo /dist/converge_llm-*.whl)[openai]"
RUN useradd --create-home --uid 1000 shop && install -d -o shop /srv/shop /srv/shop/.converge
# A number, so that Kubernetes can verify runAsNonRoot.
USER 1000
WORKDIR /srv/shop
# Never the whole folder: the .env files have your secrets, and .converge the private keys of your agents.
COPY --chown=shop converge.toml *.py ./
HEALTHCHECK CMD ["python", "-c", "import urllib.request as r; r.urlopen('http://127.0.0.1:9464/health', timeout=10)"]
CMD ["converge", "run", "--http", "127.0.0.1:9464"]
