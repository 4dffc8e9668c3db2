# Build the image in the root of the repository:
#   docker build -f docs/deploy/Dockerfile -t engine-kv .
FROM python:3.14 AS build
COPY . /source
RUN python -m venv /opt/engine && /opt/engine/bin/pip install --no-cache-dir '/source[lua]'

FROM python:3.14-slim
COPY --from=build /opt/engine /opt/engine
ENV PATH=/opt/engine/bin:$PATH
RUN groupadd --gid 10001 engine && useradd --uid 10001 --gid 10001 engine \
    && install -d -o engine -g engine -m 700 /var/lib/engine
USER 10001
ENTRYPOINT ["engine"]
