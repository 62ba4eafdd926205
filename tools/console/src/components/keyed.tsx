// Lists that the daemon pages by key instead of by offset.
import type { ComponentChildren } from "preact";
import { getRows, withQuery, type Params } from "../api/client";
import { findNextPage, type NextPage } from "../api/paging";
import { useResource } from "../api/resource";
import { here, params } from "../router";
import { Card, Empty, Loaded } from "./layout";
import { PAGE_ROWS, Table, type Column } from "./table";

export interface Source {
  url: string;
  /** The field of the response that holds the rows. */
  field: string;
  /** The route takes its parameters in a POST body. */
  post?: boolean;
  filter?: Params;
}

interface Props<Row> {
  title: string;
  from: Source;
  columns: Column<Row>[];
  id: (row: Row) => unknown;
  empty: ComponentChildren;
}

const read = <Row,>({ url, field, post, filter }: Source, position: Params, signal: AbortSignal) =>
  post
    ? getRows<Row>(url, field, signal, { ...filter, ...position })
    : getRows<Row>(withQuery(url, { ...filter, ...position }), field, signal);

export const useRows = <Row,>(from: Source) =>
  useResource(JSON.stringify(from), { load: (_, signal) => read<Row>(from, {}, signal) });

async function readPage<Row>(from: Source, after: string | undefined, signal: AbortSignal) {
  const page = await read<Row>(from, { after, limit: PAGE_ROWS }, signal);
  const next = await findNextPage(page.next, async (after) => {
    const { rows, next } = await read(from, { after, limit: 1 }, signal);
    return { found: rows.length > 0, next };
  });
  return { rows: page.rows, next };
}

/** What a page without rows shows. `empty` describes the whole list, so it is true only if there is no other page. */
export const emptyPage = (empty: ComponentChildren, next?: NextPage | null) =>
  params().after || next ? <Empty title="Nothing on this page" /> : empty;

export function KeyPager({ next, param = "after" }: { next: NextPage | null; param?: string }) {
  const after = params()[param];
  if (!after && !next) return null;
  return (
    <footer>
      {after && (
        <a class="button" href={here({ [param]: null })} onClick={() => scrollTo(0, 0)}>
          First page
        </a>
      )}
      {next && (
        <a class="button" href={here({ [param]: next.after })} onClick={() => scrollTo(0, 0)}>
          {next.hasRows ? "Next" : "Continue the search"}
        </a>
      )}
    </footer>
  );
}

/** One page of a list. The URL's `after` parameter selects it. */
export function KeyedList<Row>({ title, from, empty, ...table }: Props<Row>) {
  const { after } = params();
  const page = useResource(JSON.stringify([from, after]), { load: (_, signal) => readPage<Row>(from, after, signal) });
  return (
    <Card title={title}>
      <Loaded from={page}>
        {({ rows, next }) => (
          <>
            <Table {...table} rows={rows} empty={emptyPage(empty, next)} />
            <KeyPager next={next} />
          </>
        )}
      </Loaded>
    </Card>
  );
}
