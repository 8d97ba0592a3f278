# The manual as a site with search: `make docs` builds it into site/. The pages also read well as plain files.
site_name: millpond
site_description: A replicated message log with work queues and durable tasks, served by Python brokers over gRPC
repo_url: "" # set by `make address`
use_directory_urls: false # so that the site also opens from a disk
strict: true
validation:
  nav: { omitted_files: warn, not_found: warn, absolute_links: warn }
  links: { not_found: warn, anchors: warn, absolute_links: warn, unrecognized_links: warn }
exclude_docs: |
  /*.py
  __pycache__/
  node_modules/

theme:
  name: material
  font: false # the site loads nothing from other hosts
  features: [content.code.copy, navigation.footer, navigation.indexes, navigation.sections, navigation.tabs, search.highlight]
  palette:
    - { media: "(prefers-color-scheme: light)", scheme: default, primary: teal }
    - { media: "(prefers-color-scheme: dark)", scheme: slate, primary: teal }
plugins:
  - meta # a folder's .meta.yml says how the search ranks its pages
  - search
markdown_extensions:
  - pymdownx.highlight
  - pymdownx.superfences
  - toc:
      permalink: true
      slugify: !!python/object/apply:pymdownx.slugs.slugify { kwds: { case: lower } } # as code hosts name headings

nav:
  - Start:
      - Home: index.md
      - start/install.md
      - start/quickstart.md
      - start/concepts.md
      - start/guarantees.md
      - troubleshooting.md
      - about/comparison.md
      - Examples:
          - examples/README.md
          - examples/assistant/README.md
          - examples/bank/README.md
          - examples/delta-lake/README.md
          - examples/django-site/README.md
          - examples/emails/README.md
          - examples/image-workers/README.md
          - examples/metrics-ingest/README.md
          - examples/mqtt-readings/README.md
          - examples/sign-in/README.md
          - examples/unpaid-orders/README.md
          - examples/user-events/README.md
          - examples/webhooks/README.md
  - Tasks:
      - Basics:
          - tasks/tasks.md
          - tasks/workers.md
          - tasks/arguments.md
          - tasks/results.md
          - tasks/managing-jobs.md
          - tasks/waiting.md
          - tasks/retries.md
          - tasks/delays.md
          - tasks/periodic.md
          - tasks/duplicates.md
          - tasks/rate-limits.md
          - tasks/order.md
          - tasks/batches.md
          - tasks/options.md
      - In your project:
          - tasks/projects.md
          - tasks/django.md
          - tasks/outbox.md
          - tasks/hooks.md
          - tasks/logging.md
          - tasks/watching-tasks.md
          - tasks/testing.md
          - tasks/deploys.md
      - Workflows:
          - tasks/steps.md
          - tasks/signals.md
          - tasks/children.md
          - tasks/sagas.md
          - tasks/running-workflows.md
          - tasks/workflow-patterns.md
      - Models and agents:
          - tasks/models.md
          - tasks/agents.md
          - tasks/agent-frameworks.md
  - Streams and queues:
      - Streams:
          - streams/connecting.md
          - streams/topics.md
          - streams/producing.md
          - streams/consuming.md
          - streams/data-frames.md
          - streams/groups.md
          - streams/repairing-groups.md
          - streams/reprocessing.md
          - streams/replaying.md
          - streams/tuning.md
          - streams/transactions.md
          - streams/tables.md
      - Queues:
          - streams/work-queues.md
          - streams/retries.md
          - streams/handlers.md
          - streams/webhooks.md
          - streams/priorities.md
          - streams/keys.md
          - streams/routing.md
          - streams/scheduling.md
          - streams/requests.md
          - streams/managing-queues.md
          - streams/embedded.md
      - In your project:
          - streams/types.md
          - streams/schemas.md
          - streams/web.md
          - streams/testing.md
          - streams/tracing.md
  - Connect:
      - Migrate:
          - connect/from-celery.md
          - connect/from-kafka.md
          - connect/from-rabbitmq.md
      - Celery:
          - connect/celery.md
          - connect/celery-settings.md
      - Kafka:
          - connect/kafka.md
          - connect/kafka-support.md
          - connect/kafka-connect.md
      - HTTP:
          - connect/http.md
          - connect/http-jobs.md
          - connect/http-gateway.md
      - MQTT:
          - connect/mqtt.md
          - connect/mqtt-queues.md
          - connect/mqtt-security.md
      - Go:
          - connect/go.md
          - connect/go-streams.md
          - connect/go-tasks.md
  - Operate:
      - Deploy:
          - operate/deploying.md
          - operate/docker.md
          - operate/kubernetes.md
          - operate/proxies.md
          - operate/sizing.md
          - operate/workers.md
          - operate/autoscaling.md
          - operate/chaos.md
      - Run:
          - operate/console.md
          - operate/monitoring.md
          - operate/definitions.md
          - operate/scaling.md
          - operate/upgrades.md
          - operate/upgrade-notes.md
          - operate/expiry.md
      - Secure:
          - operate/security.md
          - operate/certificates.md
          - operate/rights.md
          - operate/tenants.md
          - operate/sign-in.md
          - operate/identity-providers.md
          - operate/personal-data.md
      - Back up:
          - operate/backup.md
          - operate/restore.md
          - operate/standby.md
          - operate/failover.md
      - Repair:
          - operate/runbook.md
          - operate/outages.md
          - operate/disks.md
          - operate/data-loss.md
  - Reference:
      - reference/commands.md
      - reference/cli.md
      - reference/configuration.md
      - reference/errors.md
      - reference/metrics.md
      - reference/log-events.md
      - reference/rights.md
      - reference/limits.md
      - reference/differences.md
      - reference/modules.md
      - reference/glossary.md
      - about/benchmarks.md
      - about/requirements.md
      - about/licences.md
      - API:
          - reference/api/README.md
          - reference/api/client.md
          - reference/api/producer.md
          - reference/api/consumer.md
          - reference/api/worker.md
          - reference/api/tasks.md
          - reference/api/admin.md
          - reference/api/admin-queues.md
          - reference/api/admin-rights.md
          - reference/api/serde.md
          - reference/api/tracing.md
          - reference/api/backup.md
          - reference/api/mirror.md
          - reference/api/embedded.md
          - reference/api/testing.md
  - Internals:
      - internals/contributing.md
      - internals/architecture.md
      - internals/decisions.md
      - internals/formats.md
      - internals/pysyncobj.md
      - internals/glossary.md
      - internals/releasing.md
      - Protocol:
          - internals/protocol/README.md
          - internals/protocol/replication.md
          - internals/protocol/producers.md
          - internals/protocol/growth.md
          - internals/protocol/transactions.md
          - internals/protocol/reading.md
          - internals/protocol/backups.md
          - internals/protocol/storage.md
          - internals/protocol/cluster.md
          - internals/protocol/recovery.md
          - internals/protocol/keys.md
          - internals/protocol/coordinators.md
          - internals/protocol/groups.md
          - internals/protocol/queues.md
          - internals/protocol/schedules.md
          - internals/protocol/jobs.md
          - internals/protocol/erasures.md
          - internals/protocol/schemas.md
          - internals/protocol/connections.md
          - internals/protocol/standby.md
          - internals/protocol/identity.md
          - internals/protocol/writing-a-client.md
