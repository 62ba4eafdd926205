// One partition: how far behind each consumer group is in it, and why.
import { useConsole } from "../api/resource";
import type { QueueDetail } from "../api/types";
import { Cursors } from "../components/cursors";
import { Card, Empty, Loaded, Page, Stat } from "../components/layout";
import { ProblemNotices } from "../components/problems";
import { CountAge, QueueLink, Time } from "../components/text";
import { count, duration } from "../format";
import { links } from "../router";

export function PartitionPage({ queue, name }: { queue: string; name: string }) {
  const resource = useConsole<QueueDetail>("queue", { queue, partition: name });
  const partition = resource.data?.partitions[0];
  return (
    <Page
      title={name}
      note={
        <>
          Partition of <QueueLink name={queue} />
        </>
      }
      actions={
        partition && (
          <a class="button" href={links.messages({ queue, partition: name })}>
            Browse messages
          </a>
        )
      }
    >
      <Loaded from={resource}>
        {(detail) => (
          <>
            <div class="stats">
              <Stat label="Pending" value={count(partition?.pending)} note={<CountAge of={resource} />} />
              <Stat label="In progress" value={count(partition?.processing)} />
              <Stat
                label="Longest lag"
                value={duration(detail.queue.lagSeconds)}
                note="oldest unacknowledged message"
              />
              <Stat
                label="Stored"
                value={count(partition?.stored)}
                note={
                  partition?.newest && (
                    <>
                      last push <Time value={partition.newest} />
                    </>
                  )
                }
              />
              <Stat label="Dead letters" value={count(partition?.deadLetters)} />
            </div>
            <ProblemNotices only={(problem) => problem.queue === queue && problem.partition === name} />
            <Card
              title="Consumer groups"
              note={
                detail.truncated
                  ? `the ${detail.cursors.length} that are stuck or furthest behind; look up the partition on the page of any other`
                  : "stuck first, then furthest behind"
              }
            >
              <Cursors
                detail={detail}
                by="group"
                empty={<Empty title="No consumer groups found">A group appears after its first pop.</Empty>}
              />
            </Card>
          </>
        )}
      </Loaded>
    </Page>
  );
}
