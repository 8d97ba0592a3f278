// Light or dark: as the system is, unless the user has chosen.
import { html } from "./libraries.js";
import { store } from "./store.js";

const KEY = "millpond-theme";
const systemIsDark = matchMedia("(prefers-color-scheme: dark)");

// The theme in effect.
export const theme = store();

function apply() {
  document.documentElement.dataset.theme = localStorage.getItem(KEY) || (systemIsDark.matches ? "dark" : "light");
  theme.set(document.documentElement.dataset.theme);
}

systemIsDark.addEventListener("change", apply);
apply();

export function ThemeChoice() {
  theme.use();
  const choose = (event) => {
    localStorage.setItem(KEY, event.target.value);
    apply();
  };
  return html`
    <select aria-label="Theme" value=${localStorage.getItem(KEY) ?? ""} onChange=${choose}>
      <option value="">System theme</option><option value="light">Light</option><option value="dark">Dark</option>
    </select>`;
}
