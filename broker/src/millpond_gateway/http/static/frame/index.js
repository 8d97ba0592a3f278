// All that views may use.
export * from "./actions.js";
export * from "./address.js";
export * from "./api.js";
export * from "./chart.js";
export * from "./events.js";
export * from "./format.js";
export * from "./icons.js";
export * from "./libraries.js";
export * from "./lists.js";
export * from "./loading.js";
export * from "./parts.js";
export * from "./session.js";
export * from "./toasts.js";
export * from "./values.js";
