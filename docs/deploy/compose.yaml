# A site and its worker, with PostgreSQL and Valkey. Set POSTGRES_PASSWORD, and then run:
#
#   docker compose up --build
x-django: &django
  build: .
  init: true
  restart: unless-stopped
  environment:
    REDIS_URL: redis://valkey:6379/0
    POSTGRES_HOST: postgres
    POSTGRES_PASSWORD: ${POSTGRES_PASSWORD:?Set a password for the database}
  depends_on:
    migrate: {condition: service_completed_successfully}
    valkey: {condition: service_healthy}

services:
  site:
    <<: *django
    # The image's user has no home directory, where gunicorn would create its control socket.
    command: gunicorn mysite.wsgi --bind 0.0.0.0:8000 --workers 2 --no-control-socket
    ports: ["127.0.0.1:8000:8000"]

  worker:
    <<: *django
    # --concurrency uses threads. If a task isn't thread-safe, remove it and raise --processes.
    command: python manage.py run_group_workers --processes 2 --concurrency 4 --conn-max-age 600 --http 8080
    # Must exceed --shutdown-timeout (30 seconds) plus 10 seconds for cleanup.
    stop_grace_period: 45s
    healthcheck:
      test: [CMD, python, -c, "from urllib.request import urlopen; urlopen('http://127.0.0.1:8080/healthz')"]
      start_period: 60s

  migrate:
    <<: *django
    command: python manage.py migrate --no-input
    restart: "no"
    depends_on:
      postgres: {condition: service_healthy}

  postgres:
    image: postgres:17
    restart: unless-stopped
    environment:
      POSTGRES_USER: mysite
      POSTGRES_DB: mysite
      POSTGRES_PASSWORD: ${POSTGRES_PASSWORD:?Set a password for the database}
    volumes: ["postgres:/var/lib/postgresql/data"]
    healthcheck:
      # Use TCP, because the socket also answers while the database is being created.
      test: [CMD, pg_isready, --host=127.0.0.1, --username=mysite]
      interval: 5s
      start_period: 60s

  valkey:
    image: valkey/valkey:9
    restart: unless-stopped
    command: valkey-server --appendonly yes --maxmemory 256mb --maxmemory-policy noeviction
    volumes: ["valkey:/data"]
    healthcheck:
      test: [CMD, valkey-cli, -e, ping]
      interval: 5s
      start_period: 60s

volumes:
  postgres:
  valkey:
