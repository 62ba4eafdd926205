// The colour scheme: the system's, or the user's choice.

const KEY = "comb.theme";
const current = () => localStorage.getItem(KEY) ?? "system";

function apply() {
  document.documentElement.dataset.theme = current();
  dispatchEvent(new Event("theme"));
}

apply();
matchMedia("(prefers-color-scheme: dark)").addEventListener("change", apply);

export function ThemePicker() {
  const choose = (theme: string) => {
    localStorage.setItem(KEY, theme);
    apply();
  };
  return (
    <select aria-label="Theme" value={current()} onChange={(event) => choose(event.currentTarget.value)}>
      <option value="system">System</option>
      <option value="light">Light</option>
      <option value="dark">Dark</option>
    </select>
  );
}
