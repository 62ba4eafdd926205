// Keyboard shortcuts and their help. No shortcut changes data.
import { useLayoutEffect, useState } from "preact/hooks";
import { refresh } from "../api/resource";
import { Modal } from "../components/dialog";
import { Facts } from "../components/layout";
import { navigate } from "../router";
import { SECTIONS } from "./sections";

const HELP = {
  "/": "Search on this page, or find a message",
  "j, k": "Next or previous row",
  Enter: "Open the row",
  Esc: "Close a dialog or leave a field",
  r: "Refresh",
  ...Object.fromEntries(SECTIONS.map(({ key, title }) => [`g then ${key}`, title])),
};

function moveFocus(step: number) {
  const rows = [...document.querySelectorAll<HTMLElement>("main td:first-child a, .issues a")];
  rows[Math.max(0, rows.indexOf(document.activeElement as HTMLElement) + step)]?.focus();
}

export function Shortcuts() {
  const [help, setHelp] = useState(false);
  useLayoutEffect(() => {
    const actions: Record<string, () => void> = {
      "/": () =>
        (
          document.querySelector<HTMLElement>("main [role=search] input") ??
          document.querySelector<HTMLElement>(".top input")
        )?.focus(),
      "?": () => setHelp(true),
      j: () => moveFocus(1),
      k: () => moveFocus(-1),
      r: refresh,
    };
    let previous = "";
    const onKey = (event: KeyboardEvent) => {
      const target = event.target as HTMLElement;
      if (event.ctrlKey || event.metaKey || event.altKey || document.querySelector("dialog[open]")) return;
      if (target.matches("input, select, textarea")) {
        if (event.key === "Escape") target.blur();
        return;
      }
      const section = previous === "g" && SECTIONS.find(({ key }) => key === event.key);
      const action = section ? () => navigate(section.path) : actions[event.key];
      previous = event.key;
      if (action) {
        event.preventDefault();
        action();
      }
    };
    addEventListener("keydown", onKey);
    return () => removeEventListener("keydown", onKey);
  }, []);
  return (
    <>
      <button
        class="wide-only"
        aria-label="Keyboard shortcuts"
        title="Keyboard shortcuts"
        onClick={() => setHelp(true)}
      >
        ?
      </button>
      {help && (
        <Modal title="Keyboard shortcuts" onClose={() => setHelp(false)}>
          <div class="stack">
            <Facts of={HELP} />
          </div>
        </Modal>
      )}
    </>
  );
}
