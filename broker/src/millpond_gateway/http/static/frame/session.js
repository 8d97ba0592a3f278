// Who the user is, and what they may do. Brokers enforce the rights; this only decides which buttons to show.
import { store } from "./store.js";

// The answer of /v1/me.
export const identity = store(null);

const COMPANION = /(\.(critical|high|low|background))?(\.dlq)?$/;

const matches = (pattern, resource) => (pattern.endsWith("*") ? resource.startsWith(pattern.slice(0, -1)) : pattern === resource);

// Returns `may(operation, kind, name)`. Without a name, it says whether there is any such topic or group.
export function useRights() {
  const rules = identity.use()?.rules ?? [];
  return (operation, kind, name) =>
    rules.some((rule) => {
      if (rule.operation === "administer" && rule.resource === "cluster") return true;
      if (!["administer", operation, operation === "view" && "read"].includes(rule.operation)) return false;
      if (name === undefined) return rule.resource.split(":")[0] === kind;
      const names = kind === "topic" ? [name, name.replace(/\.dlq$/, ""), name.replace(COMPANION, "")] : [name];
      return names.some((each) => matches(rule.resource, `${kind}:${each}`));
    });
}
