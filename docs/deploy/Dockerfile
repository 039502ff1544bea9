# Runs a Django project's workers. Override the command to run the web server.
#
#   docker build --tag mysite .
#   docker run --stop-timeout 45 --env REDIS_URL=redis://redis:6379/0 mysite
FROM python:3.13-slim

ENV PYTHONUNBUFFERED=1
WORKDIR /srv/mysite

# groupqueue isn't on PyPI yet. Run `pip wheel --no-deps --wheel-dir wheels ../groupqueue`, and
# add the wheel to requirements.txt:
#
#   ./wheels/groupqueue-0.7.7-py3-none-any.whl[django-tasks,cron,speed]
COPY wheels/ wheels/
COPY requirements.txt .
RUN pip install --no-cache-dir --requirement requirements.txt

COPY . .
USER 10001:10001

# Use the exec form: a shell wouldn't forward SIGTERM to the worker.
CMD ["python", "manage.py", "run_group_workers", "--processes", "2", "--conn-max-age", "600", "--shutdown-timeout", "30"]
