# PostgreSQL, two workers, the chat and the dashboard, for a project of `converge init --chat`.
# The guide is docs/containers.md. No container engine has run this file.

x-project: &project
  build: .
  init: true
  restart: unless-stopped

x-store: &store
  # No TLS: the database is on this project's own network, and publishes no port.
  CONVERGE_STORE: postgresql://converge@db/agents?sslmode=disable
  PGPASSWORD: &password ${PGPASSWORD:?put a random password into production.env}

services:
  db:
    image: postgres:17
    restart: unless-stopped
    environment:
      POSTGRES_USER: converge
      POSTGRES_DB: agents
      POSTGRES_PASSWORD: *password
    volumes:
      - db:/var/lib/postgresql/data
    healthcheck:
      # Over TCP, because the temporary server that creates the database answers on the socket.
      test: [CMD, pg_isready, --host, 127.0.0.1, --username, converge, --dbname, agents]
      interval: 5s
      start_period: 60s

  # It has the command and the health check of the image, and no volume: each container makes its own keys.
  worker:
    <<: *project
    deploy:
      replicas: 2
    env_file: production.env  # the model, its key, and whatever converge.toml reads, such as the webhook of [alerts]
    environment:
      <<: *store
      DESK_MODEL: &model ${DESK_MODEL:?put the name of a model into production.env}
      CONVERGE_DASHBOARD_KEY: ""  # only the dashboard gets it
      CONVERGE_RUN__GRACE_SEC: "30"
    stop_grace_period: 60s  # at least 20 s more than the tasks get
    depends_on:
      db: {condition: service_healthy}

  chat:
    <<: *project
    command: [uvicorn, "web:create_web", --factory, --host, 0.0.0.0, --port, "8000", --timeout-graceful-shutdown, "20"]
    environment:
      <<: *store
      DESK_MODEL: *model
    ports:
      - 127.0.0.1:8000:8000  # for your proxy, which adds TLS
    healthcheck:
      test: [CMD, python, -c, "import urllib.request as r; r.urlopen('http://127.0.0.1:8000/', timeout=10)"]
    stop_grace_period: 40s
    depends_on:
      db: {condition: service_healthy}

  dashboard:
    <<: *project
    command: [converge, dashboard, --listen, "0.0.0.0:7400", --allow-host, localhost]
    environment:
      <<: *store
      CONVERGE_DASHBOARD_KEY: ${CONVERGE_DASHBOARD_KEY:?put a random key into production.env}
    ports:
      - 127.0.0.1:7400:7400  # it has no TLS, so use an SSH tunnel
    healthcheck:
      test: [CMD, python, -c, "import urllib.request as r; r.urlopen('http://127.0.0.1:7400/', timeout=10)"]
    depends_on:
      db: {condition: service_healthy}

volumes:
  db:
