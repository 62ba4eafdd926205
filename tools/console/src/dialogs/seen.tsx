// A dialog whose change applies only to the object that it shows. The daemon compares the revisions.
import type { ComponentChildren } from "preact";
import { useRef } from "preact/hooks";
import { ApiError, asError, type Seen } from "../api/client";
import { refresh, useResource } from "../api/resource";
import { Confirm, focusFirstField, type ConfirmProps, type Plan } from "../components/dialog";
import type { Values } from "../components/forms";
import { Loaded, Notice } from "../components/layout";

const REOPEN = "Cancel this dialog and open it again.";

interface Props<T> extends Omit<ConfirmProps, "run" | "children"> {
  read: () => Promise<Seen<T>>;
  /** Whether it is the object that the page showed, if the dialog does not show enough of it. */
  isShown?: (value: T) => boolean;
  run: (values: Values, seen: Seen<T>) => Promise<string | Plan>;
  children: (value: T) => ComponentChildren;
}

function explained(cause: unknown): never {
  const error = asError(cause);
  throw error.code === "precondition_failed" ? new ApiError(`${error.message}. ${REOPEN}`, error.status) : error;
}

/** Reads its object once, when it opens. */
export function ConfirmSeen<T>({ read, isShown = () => true, run, children, ...confirm }: Props<T>) {
  const first = useRef<Seen<T>>(null);
  const load = async () => {
    if (first.current) return first.current;
    const seen = await read();
    first.current ??= seen;
    if (!isShown(seen.value)) refresh();
    return first.current;
  };
  const { data, error } = useResource("", { load, poll: false });
  const seen = data && isShown(data.value) ? data : undefined;
  const submit = async (values: Values) => {
    const result = await run(values, seen as Seen<T>).catch(explained);
    return typeof result === "string" ? result : { ...result, apply: () => result.apply().catch(explained) };
  };
  return (
    <Confirm {...confirm} disabled={!seen} run={submit}>
      {seen ? (
        <div class="stack" ref={focusFirstField}>
          {children(seen.value)}
        </div>
      ) : data ? (
        <Notice tone="bad">This has changed since the page was loaded, so nothing was changed. {REOPEN}</Notice>
      ) : (
        <Loaded from={{ error }}>{() => null}</Loaded>
      )}
    </Confirm>
  );
}
