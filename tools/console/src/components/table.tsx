// Tables, with their order and page in the URL.
import type { ComponentChildren } from "preact";
import { useLayoutEffect } from "preact/hooks";
import { count } from "../format";
import { correct, here, params } from "../router";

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
  sort?: string;
}

/** How much room the columns need. A name with up to two figures fits on a phone. */
function widthClass(columns: { right?: boolean }[]) {
  if (columns.length > 4) return "wide";
  return columns.length > 3 || columns.filter(({ right }) => !right).length > 1 ? "medium" : "narrow";
}

/** If its card is too narrow for the columns, the style sheet shows each row as a block of labelled values. */
export function Table<Row>({ rows, columns, id, empty, sort }: Props<Row>) {
  if (!rows.length) return <>{empty}</>;
  const direction = sort === "name" ? "ascending" : "descending";
  return (
    <div class={`table ${widthClass(columns)}`}>
      <table>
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
  total?: number;
  /** Whether rows follow, for a list without a total. */
  more?: boolean;
  size?: number;
  param?: string;
}

/** A page beyond the end of the list gives way to the last one, or to the first if the total is unknown. */
export function Pager({ shown, total, size = PAGE_ROWS, param = "offset", ...known }: PagerProps) {
  const offset = pageOffset(param);
  const more = known.more ?? offset + shown < (total ?? 0);
  const last = Math.max(0, Math.ceil((total ?? 0) / size) - 1) * size;
  useLayoutEffect(() => {
    if (!shown && !more && last < offset) correct(here({ [param]: last || null }));
  });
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
