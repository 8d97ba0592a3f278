// The console's table of contents: the entries of the navigation, and the view for each address.
//
// The console is plain ES modules, with no build step. views/ has the views, frame/ what they share, and
// vendor/ the libraries. `make console` tests each view in Chromium, with axe-core for accessibility.
import { start } from "./frame/app.js";
import { Access } from "./views/access.js";
import { App } from "./views/app.js";
import { Apps } from "./views/apps.js";
import { Brokers } from "./views/brokers.js";
import { Group } from "./views/group.js";
import { Groups } from "./views/groups.js";
import { Job } from "./views/job.js";
import { Overview } from "./views/overview.js";
import { QueueKey } from "./views/queue-key.js";
import { QueueMessage } from "./views/queue-message.js";
import { Queue } from "./views/queue.js";
import { Queues } from "./views/queues.js";
import { Scheduled } from "./views/scheduled.js";
import { Schemas } from "./views/schemas.js";
import { Subject } from "./views/subject.js";
import { Topic } from "./views/topic.js";
import { Topics } from "./views/topics.js";

// The first part of an address, which also names its icon, and the label.
const SECTIONS = [
  ["", "Overview"],
  ["topics", "Topics"],
  ["queues", "Queues"],
  ["tasks", "Tasks"],
  ["scheduled", "Scheduled"],
  ["groups", "Groups"],
  ["schemas", "Schemas"],
  ["brokers", "Brokers"],
  ["access", "Access"],
];

// A view gets the parts that begin with a colon as its properties.
const ROUTES = [
  ["/", Overview],
  ["/topics", Topics],
  ["/topics/:topic", Topic],
  ["/queues", Queues],
  ["/queues/:topic/:group", Queue],
  ["/queues/:topic/:group/:id", QueueMessage],
  ["/queues/:topic/:group/key/:text", QueueKey],
  ["/queues/:topic/:group/binary-key/:base64", QueueKey],
  ["/tasks", Apps],
  ["/tasks/:app", App],
  ["/tasks/:app/:id", Job],
  ["/scheduled", Scheduled],
  ["/groups", Groups],
  ["/groups/:group", Group],
  ["/schemas", Schemas],
  ["/schemas/:subject", Subject],
  ["/brokers", Brokers],
  ["/access", Access],
];

start(SECTIONS, ROUTES);
