// The vendored libraries. They are loaded as classic scripts, since their modules name each other in a way that
// needs an inline import map, which the content security policy forbids.
export const { h, render, Fragment } = globalThis.preact;
export const { useEffect, useErrorBoundary, useId, useLayoutEffect, useMemo, useRef, useState } = globalThis.preactHooks;
export const html = globalThis.htm.bind(h);
export const { diffLines } = globalThis.Diff;
export const { uPlot } = globalThis;
