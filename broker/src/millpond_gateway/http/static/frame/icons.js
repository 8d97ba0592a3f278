// Line drawings on a grid of 20 by 20. They only decorate: a text or a label always says the same.
import { html } from "./libraries.js";

const PATHS = {
  "": "M3 3h6v8H3zM12 3h5v4h-5zM12 10h5v7h-5zM3 14h6v3H3z",
  topics: "M3 5h14M3 10h14M3 15h9",
  queues: "M3 11l2-7h10l2 7v5H3zM3 11h4l1 2h4l1-2h4",
  tasks: "M4 3h12a1 1 0 011 1v12a1 1 0 01-1 1H4a1 1 0 01-1-1V4a1 1 0 011-1zM7 10l2 2.5 4-5",
  scheduled: "M10 3a7 7 0 100 14 7 7 0 000-14zM10 6v4l3 2",
  groups: "M7.5 4a2.5 2.5 0 100 5 2.5 2.5 0 000-5zM2.5 16c0-5 10-5 10 0M13 4c3 .5 3 4.5 0 5M15 12q2.5 1 2.5 4",
  schemas: "M7 3C3 3 7 10 3 10c4 0 0 7 4 7M13 3c4 0 0 7 4 7-4 0 0 7-4 7",
  brokers: "M3 3.5h14v5H3zM3 11.5h14v5H3zM6 6h.5M6 14h.5",
  access: "M5 9h10v8H5zM7 9V6a3 3 0 016 0v3",
  search: "M9 3.5a5.5 5.5 0 100 11 5.5 5.5 0 000-11zM13 13l4 4",
  unfold: "M8 5l5 5-5 5",
  close: "M5 5l10 10M15 5L5 15",
  warning: "M10 3l8 14H2zM10 8v4M10 14.5v.1",
  good: "M10 3a7 7 0 100 14 7 7 0 000-14zM7 10l2 2.5 4-5",
};

export const Icon = ({ name }) => html`<svg class="icon" viewBox="0 0 20 20" aria-hidden="true"><path d=${PATHS[name]} /></svg>`;
