// Lists that the daemon pages by key instead of by offset.
import type { ComponentChildren } from "preact";
import { getRows, withQuery, type Params } from "../api/client";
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
  stacked?: boolean;
}

export function useRows<Row>({ url, field, post, filter }: Source) {
  return useResource(withQuery(url, filter ?? {}), {
    load: (query, signal) => getRows<Row>(post ? url : query, field, signal, post ? filter : undefined),
  });
}

export function KeyPager({ next }: { next?: string | null }) {
  const { after } = params();
  if (!after && !next) return null;
  return (
    <footer>
      {after && (
        <a class="button" href={here({ after: null })} onClick={() => scrollTo(0, 0)}>
          First page
        </a>
      )}
      {next && (
        <a class="button" href={here({ after: next })} onClick={() => scrollTo(0, 0)}>
          Next
        </a>
      )}
    </footer>
  );
}

/** One page of a list. The URL's `after` parameter selects it. */
export function KeyedList<Row>({ title, from, empty, ...table }: Props<Row>) {
  const { after } = params();
  const page = useRows<Row>({ ...from, filter: { ...from.filter, after, limit: PAGE_ROWS } });
  return (
    <Card title={title}>
      <Loaded from={page}>
        {({ rows, next }) => (
          <>
            <Table {...table} rows={rows} empty={after || next ? <Empty title="Nothing on this page" /> : empty} />
            <KeyPager next={next} />
          </>
        )}
      </Loaded>
    </Card>
  );
}
