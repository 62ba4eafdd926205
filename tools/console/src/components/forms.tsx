// Form fields, and the filter bar.
import type { ComponentChildren } from "preact";
import { useId, useLayoutEffect, useRef, useState } from "preact/hooks";
import { withQuery, type Params } from "../api/client";
import { refresh, useConsole } from "../api/resource";
import type { Listing, Queue } from "../api/types";
import { toLocalInput } from "../format";
import { navigate, params } from "../router";

export type Values = Record<string, string | undefined>;

/** Handles a submit event and returns the form's values, with times in UTC. */
export function submitted(event: Event): Values {
  event.preventDefault();
  const form = event.currentTarget as HTMLFormElement;
  const values = Object.fromEntries(new FormData(form)) as Values;
  for (const input of form.querySelectorAll<HTMLInputElement>("[type=datetime-local]")) {
    if (input.value) values[input.name] = new Date(input.value).toISOString();
  }
  return values;
}

interface FieldProps {
  label: string;
  name: string;
  hint?: string;
  type?: "text" | "password" | "datetime-local";
  defaultValue?: string;
  placeholder?: string;
  required?: boolean;
  disabled?: boolean;
  pattern?: string;
  list?: string;
  step?: number;
}

export function Field({ label, hint, type = "text", ...input }: FieldProps) {
  const id = useId();
  return (
    <div class="field">
      <label for={id}>{label}</label>
      <input
        id={id}
        // eslint-disable-next-line @typescript-eslint/no-unnecessary-type-assertion -- Preact rejects a union here.
        type={type as "text"}
        autocomplete="off"
        spellcheck={false}
        aria-describedby={hint && `${id}-hint`}
        {...input}
      />
      {hint && <small id={`${id}-hint`}>{hint}</small>}
    </div>
  );
}

interface SelectProps extends Pick<FieldProps, "label" | "name" | "hint" | "defaultValue" | "disabled"> {
  options: Record<string, string>;
  onChange?: (value: string) => void;
}

export function Select({ label, hint, options, defaultValue, onChange, ...select }: SelectProps) {
  const id = useId();
  return (
    <div class="field">
      <label for={id}>{label}</label>
      <select
        id={id}
        aria-describedby={hint && `${id}-hint`}
        onChange={(event) => onChange?.(event.currentTarget.value)}
        {...select}
      >
        {Object.entries(options).map(([value, text]) => (
          <option value={value} selected={value === defaultValue || undefined}>
            {text}
          </option>
        ))}
      </select>
      {hint && <small id={`${id}-hint`}>{hint}</small>}
    </div>
  );
}

export const Checkbox = ({ name, children }: { name: string; children: ComponentChildren }) => (
  <label class="choice">
    <input type="checkbox" name={name} />
    <span>{children}</span>
  </label>
);

function QueueSuggestions({ search }: { search: string }) {
  const { data } = useConsole<Listing<Queue>>("queues", { search, limit: 20 });
  return (
    <>
      {data?.rows.map(({ name }) => (
        <option value={name} />
      ))}
    </>
  );
}

/** A queue name, with suggestions while the field has the focus. */
export function QueueField({ required }: { required?: boolean }) {
  const id = useId();
  const [search, setSearch] = useState<string>();
  const suggest = (event: Event) => setSearch((event.target as HTMLInputElement).value);
  return (
    <div class="field">
      <label for={id}>Queue</label>
      <input
        id={id}
        name="queue"
        list={`${id}-list`}
        placeholder={required ? "" : "All queues"}
        required={required}
        autocomplete="off"
        onFocus={suggest}
        onInput={suggest}
        onBlur={() => setSearch(undefined)}
      />
      <datalist id={`${id}-list`}>{search !== undefined && <QueueSuggestions search={search} />}</datalist>
    </div>
  );
}

/** The start of a period, as an age. */
export function AgeField({ label }: { label: string }) {
  const id = useId();
  return (
    <>
      <Field label={label} name="from" placeholder="15m, 2h or 7d" list={id} />
      <datalist id={id}>
        {["15m", "1h", "6h", "24h", "7d"].map((age) => (
          <option value={age} />
        ))}
      </datalist>
    </>
  );
}

/** A form whose fields mirror the URL's parameters. Submitting it drops all other parameters except `keep`. */
export function Filters({ keep = {}, children }: { keep?: Params; children: ComponentChildren }) {
  const form = useRef<HTMLFormElement>(null);
  const [active, setActive] = useState(false);
  useLayoutEffect(() => {
    const inputs = [...(form.current?.querySelectorAll<HTMLInputElement>("[name]") ?? [])];
    for (const input of inputs) {
      const value = params()[input.name] ?? "";
      input.value = input.type === "datetime-local" ? toLocalInput(value) : value;
    }
    setActive(inputs.some((input) => input.value));
  }, [location.search]);
  const submit = (event: Event) => {
    const before = location.href;
    navigate(withQuery(location.pathname, { ...keep, ...submitted(event) }));
    if (location.href === before) refresh();
  };
  return (
    <form class="filters" role="search" ref={form} onSubmit={submit}>
      {children}
      <button>Search</button>
      {active && (
        <a class="button" href={withQuery(location.pathname, keep)}>
          Clear
        </a>
      )}
    </form>
  );
}
