// Tables, with their order and page in the URL.
import type { ComponentChildren } from "preact";
import { count } from "../format";
import { here, params } from "../router";

export const PAGE_ROWS = 50;

export interface Column<Row> {
  title: string;
  cell: (row: Row) => ComponentChildren;
  right?: boolean;
  /** The value of the `sort` parameter that orders by this column. */
  sort?: string;
}

interface Props<Row> {
  rows: Row[];
  columns: Column<Row>[];
  /** Keeps the focus with its row when a refresh reorders the table. */
  id: (row: Row) => unknown;
  empty?: ComponentChildren;
  /** On a phone, shows each row as a list, so that no column is out of view. */
  stacked?: boolean;
  sort?: string;
}

export function Table<Row>({ rows, columns, id, empty, stacked, sort }: Props<Row>) {
  if (!rows.length) return <>{empty}</>;
  const direction = sort === "name" ? "ascending" : "descending";
  return (
    <div class="scroll">
      <table class={stacked ? "stacked" : ""}>
        <thead>
          <tr>
            {columns.map((column) => (
              <th
                scope="col"
                class={column.right ? "right" : ""}
                aria-sort={sort && column.sort === sort ? direction : undefined}
              >
                {sort && column.sort ? (
                  <a href={here({ sort: column.sort, offset: null })}>{column.title}</a>
                ) : (
                  column.title
                )}
              </th>
            ))}
          </tr>
        </thead>
        <tbody>
          {rows.map((row) => (
            <tr key={JSON.stringify(id(row))}>
              {columns.map((column) => (
                <td data-title={column.title} class={column.right ? "right" : ""}>
                  {column.cell(row)}
                </td>
              ))}
            </tr>
          ))}
        </tbody>
      </table>
    </div>
  );
}

export const pageOffset = (param = "offset") => Math.max(0, parseInt(params()[param] ?? "") || 0);

interface PagerProps {
  shown: number;
  /** Without a total, only an empty page shows that the list has ended: large payloads shorten a page. */
  total?: number;
  size?: number;
  param?: string;
}

export function Pager({ shown, total, size = PAGE_ROWS, param = "offset" }: PagerProps) {
  const offset = pageOffset(param);
  const more = total === undefined ? shown > 0 : offset + shown < total;
  if (!offset && !more) return null;
  return (
    <footer
      onClick={(event) =>
        event.target instanceof HTMLAnchorElement &&
        event.target.closest(".card")?.querySelector("header")?.scrollIntoView({ block: "nearest" })
      }
    >
      {shown > 0 && (
        <span class="muted">
          {count(offset + 1)}–{count(offset + shown)}
          {total !== undefined && ` of ${count(total)}`}
        </span>
      )}
      {offset > 0 && (
        <a class="button" href={here({ [param]: Math.max(0, offset - size) || null })}>
          Previous
        </a>
      )}
      {more && (
        <a class="button" href={here({ [param]: offset + shown })}>
          Next
        </a>
      )}
    </footer>
  );
}

/** A table that pages through rows which are already loaded. */
export function PagedTable<Row>({
  size = PAGE_ROWS,
  param,
  ...table
}: Props<Row> & Pick<PagerProps, "size" | "param">) {
  const rows = table.rows.slice(pageOffset(param)).slice(0, size);
  return (
    <>
      <Table {...table} rows={rows} />
      <Pager shown={rows.length} total={table.rows.length} size={size} param={param} />
    </>
  );
}
