// The list of consumer groups, slowest first.
import { useConsole } from "../api/resource";
import type { Group, Listing } from "../api/types";
import { Field, Filters } from "../components/forms";
import { groupTable } from "../components/groups";
import { Card, Loaded, Page } from "../components/layout";
import { PAGE_ROWS, pageOffset, Pager, Table } from "../components/table";
import { CountAge } from "../components/text";
import { params } from "../router";

export function Groups() {
  const { search, sort = "age" } = params();
  const groups = useConsole<Listing<Group>>("groups", { search, sort, offset: pageOffset(), limit: PAGE_ROWS });
  return (
    <Page title="Consumer groups" note="Open a group to see why it is behind, or to pause, limit or seek it.">
      <Filters keep={{ sort }}>
        <Field label="Group or queue contains" name="search" />
      </Filters>
      <Card title="Lag by group" note={<CountAge of={groups} />}>
        <Loaded from={groups}>
          {({ rows, total }) => (
            <>
              <Table {...groupTable} rows={rows} sort={sort} />
              <Pager shown={rows.length} total={total} />
            </>
          )}
        </Loaded>
      </Card>
    </Page>
  );
}
