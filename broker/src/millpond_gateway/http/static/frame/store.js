// State that belongs to no single component.
import { useLayoutEffect, useState } from "./libraries.js";

// `use()` returns the value, and renders its component again after each `set`.
export function store(value) {
  const listeners = new Set();
  return {
    get: () => value,
    set(next) {
      value = next;
      for (const listener of listeners) listener({});
    },
    use() {
      const [, listener] = useState();
      const rendered = value;
      useLayoutEffect(() => {
        listeners.add(listener);
        if (rendered !== value) listener({});
        return () => listeners.delete(listener);
      }, []);
      return value;
    },
  };
}
