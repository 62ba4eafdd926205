// Modal dialogs, and the confirmation of changes.
import { createContext, type ComponentChildren } from "preact";
import { useContext, useLayoutEffect, useRef, useState } from "preact/hooks";
import { asError } from "../api/client";
import { refresh, refreshed } from "../api/resource";
import { submitted, type Values } from "./forms";
import { Notice } from "./layout";
import { Text } from "./text";

const TOAST_MS = 10_000;

export const focusFirstField = (parent: HTMLElement | null) =>
  parent?.querySelector<HTMLElement>(":is(input, select, textarea):enabled")?.focus();

/**
 * A browser closes any dialog at the second Escape, and the third could then close the dialog below it. Returns a
 * function that restores the key.
 */
function ignoreEscape() {
  const ignore = (event: KeyboardEvent) => event.key === "Escape" && event.preventDefault();
  addEventListener("keydown", ignore);
  return () => removeEventListener("keydown", ignore);
}

/** Without `onClose`, the user cannot dismiss it, and it hides the page. */
export function Modal({
  title,
  drawer,
  locked,
  onClose,
  children,
}: {
  title: string;
  drawer?: boolean;
  locked?: boolean;
  onClose?: () => void;
  children: ComponentChildren;
}) {
  const ref = useRef<HTMLDialogElement>(null);
  const { status, hostStatus } = useContext(Overlay);
  useLayoutEffect(() => {
    const dialog = ref.current;
    dialog?.showModal();
    focusFirstField(dialog);
    return () => dialog?.close();
  }, []);
  useLayoutEffect(() => (drawer ? hostStatus() : undefined), []);
  useLayoutEffect(() => (onClose ? undefined : ignoreEscape()), []);
  const cancel = (event: Event) => {
    event.preventDefault();
    if (!locked || !event.cancelable) onClose?.();
  };
  return (
    <dialog
      ref={ref}
      class={drawer ? "drawer" : onClose ? "" : "covering"}
      aria-label={title}
      onCancel={cancel}
      // Other gestures, such as Back on a phone, cannot be ignored twice.
      onClose={() => onClose || ref.current?.showModal()}
    >
      <header>
        <h2>{title}</h2>
        {onClose && (
          <button type="button" class="quiet" aria-label="Close" onClick={cancel}>
            ✕
          </button>
        )}
      </header>
      {children}
      {drawer && status}
    </dialog>
  );
}

const Overlay = createContext<{
  open: (dialog: ComponentChildren) => void;
  toast: (text: string) => void;
  /** The region with the toast. A drawer covers everything else, so it renders the region while it is open. */
  status?: ComponentChildren;
  /** Returns a function that gives the region back to the page. */
  hostStatus: () => () => void;
}>({ open() {}, toast() {}, hostStatus: () => () => {} });

/** Hosts the open dialog outside the page, so that a refresh cannot change what the user is confirming. */
export function Overlays({ children }: { children: ComponentChildren }) {
  const [dialog, open] = useState<ComponentChildren>(null);
  const [message, setMessage] = useState<{ text: string }>();
  const [drawers, setDrawers] = useState(0);
  useLayoutEffect(() => {
    const close = () => open(null);
    addEventListener("popstate", close);
    return () => removeEventListener("popstate", close);
  }, []);
  // A plain effect would cancel the previous toast's timer only after the next paint, and that timer could remove this one.
  useLayoutEffect(() => {
    const timer = setTimeout(() => setMessage(undefined), TOAST_MS);
    return () => clearTimeout(timer);
  }, [message]);
  const hostStatus = () => {
    setDrawers((count) => count + 1);
    return () => setDrawers((count) => count - 1);
  };
  const status = (
    <div role="status">
      {message && (
        <div class="toast">
          <Text value={message.text} />
        </div>
      )}
    </div>
  );
  return (
    <Overlay.Provider value={{ open, toast: (text) => setMessage({ text }), status, hostStatus }}>
      {children}
      {dialog}
      {!drawers && status}
    </Overlay.Provider>
  );
}

/** A button that opens its child, a `Confirm` dialog. */
export function Action({
  label,
  kind,
  children,
}: {
  label: string;
  kind?: "primary" | "danger";
  children: ComponentChildren;
}) {
  const { open } = useContext(Overlay);
  return (
    <button type="button" class={kind} onClick={() => open(children)}>
      {label}
    </button>
  );
}

/** A change whose effect the user must see first. Editing the form discards it. */
export interface Plan {
  /** Stays in view above the buttons. */
  summary: ComponentChildren;
  verb: string;
  /** Makes the change and describes the result. */
  apply: () => Promise<string>;
}

export interface ConfirmProps {
  title: string;
  verb: string;
  danger?: boolean;
  disabled?: boolean;
  /** Makes the change and describes the result, or returns a plan. An error keeps the dialog open. */
  run: (values: Values) => Promise<string | Plan>;
  children: ComponentChildren;
}

export function Confirm({ title, verb, danger, disabled, run, children }: ConfirmProps) {
  const { open, toast } = useContext(Overlay);
  const [busy, setBusy] = useState(false);
  const [error, setError] = useState("");
  const [plan, setPlan] = useState<Plan & { values: string }>();
  const form = useRef<HTMLFormElement>(null);
  const submit = async (values: Values) => {
    setBusy(true);
    setError("");
    try {
      // The form can be edited while a preview is loading.
      const result = await (plan?.values === JSON.stringify(values) ? plan.apply() : run(values));
      if (typeof result === "string") {
        // Until the page shows the change, its actions would name the old revision and be rejected.
        await refreshed();
        toast(result);
        // A change that navigates has closed the dialog already, and another may be open by now.
        if (form.current) open(null);
        return;
      }
      setPlan({ ...result, values: JSON.stringify(values) });
    } catch (cause) {
      setError(asError(cause).message);
      setPlan(undefined);
    }
    setBusy(false);
    refresh();
  };
  return (
    <Modal title={title} locked={busy} onClose={() => open(null)}>
      <form ref={form} onInput={() => setPlan(undefined)} onSubmit={(event) => void submit(submitted(event))}>
        <div class="stack">{children}</div>
        <footer>
          {plan?.summary}
          {error && (
            <Notice tone="bad">
              <Text value={error} />
            </Notice>
          )}
          <button type="button" disabled={busy} onClick={() => open(null)}>
            Cancel
          </button>
          <button
            class={danger ? "primary danger" : "primary"}
            disabled={busy || disabled}
            // A double click must not confirm the summary that its first click brought up.
            onClick={(event) => plan && event.detail > 1 && event.preventDefault()}
          >
            {busy ? "Working…" : (plan?.verb ?? verb)}
          </button>
        </footer>
      </form>
    </Modal>
  );
}
