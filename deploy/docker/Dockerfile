# The broker image. Build tools stay in the build stage. The final stage contains Python and one virtual
# environment, and runs as a user that can write only to the data volume.
#
# The build context lacks git's history, so the default version has only the commit ID. To get the full one:
#
#   docker build --tag millpond --build-arg MILLPOND_BUILD_VERSION="$(python3 deploy/version.py)" \
#       --file deploy/docker/Dockerfile .
FROM python:3.13-slim AS requirements
COPY pyproject.toml deploy/docker/requirements.py ./
RUN python3 requirements.py > /requirements.txt

FROM python:3.13-slim AS build
WORKDIR /src
# Install dependencies first, so this layer stays cached until they change. Nothing is compiled:
# only pysyncobj lacks a wheel, and it is pure Python.
COPY --from=requirements /requirements.txt ./
COPY constraints.txt ./
RUN python3 -m venv --without-pip /opt/venv \
    && python3 -m pip --python /opt/venv/bin/python install --no-cache-dir --only-binary :all: \
        --no-binary pysyncobj --requirement requirements.txt --constraint constraints.txt
COPY pyproject.toml README.md LICENSE ./
COPY deploy/hooks.py deploy/version.py deploy/
COPY client client
COPY broker broker
# Only git's references, if there are any. COPY needs one source that exists.
COPY LICENSE .gi[t] .git-refs/
ARG MILLPOND_BUILD_VERSION
RUN python3 -m pip --python /opt/venv/bin/python install --no-cache-dir --no-deps .

FROM python:3.13-slim
# A fixed UID and GID let you prepare volumes and secrets in advance. No username, shell or home is needed.
RUN mkdir --mode=0700 /var/lib/millpond && chown 10001:10001 /var/lib/millpond
COPY --from=build /opt/venv /opt/venv
COPY deploy/docker/ready.py deploy/docker/secret.py deploy/docker/certificates.py /opt/millpond/
ENV PATH=/opt/venv/bin:$PATH \
    PYTHONDONTWRITEBYTECODE=1 \
    PYTHONUNBUFFERED=1 \
    MILLPOND_DEFAULT_BROKER__DATA_DIR=/var/lib/millpond \
    MILLPOND_DEFAULT_BROKER__LISTEN=0.0.0.0:7070 \
    MILLPOND_DEFAULT_HTTP__LISTEN=0.0.0.0:7072
USER 10001:10001
WORKDIR /var/lib/millpond
VOLUME /var/lib/millpond
EXPOSE 7070 7071 7072
STOPSIGNAL SIGTERM
# Checks readiness, not just liveness: the broker has joined its cluster and accepts records.
HEALTHCHECK --interval=5s --timeout=3s --start-period=2m --retries=3 \
    CMD ["python3", "-I", "-S", "/opt/millpond/ready.py"]
ENTRYPOINT ["millpond"]
CMD ["broker"]
ARG MILLPOND_BUILD_VERSION
LABEL org.opencontainers.image.title="millpond" \
    org.opencontainers.image.licenses="Apache-2.0" \
    org.opencontainers.image.source="" \
    org.opencontainers.image.version="${MILLPOND_BUILD_VERSION}"
