-- Counts of the state that is not copied. The kinds are those of `report::Kind`.
WITH partitions AS (
    SELECT p.id AS partition_id, q.name
    FROM queen.log_partitions p JOIN queen.queues q ON q.id = p.queue_id
    WHERE q.tenant_id = :'tenant'
), counts (kind, queue, total) AS (
    SELECT 'deadLetters', name::text, count(*) FROM queen.log_dlq JOIN partitions USING (partition_id) GROUP BY name
    UNION ALL
    SELECT 'traces', name, count(*) FROM queen.message_traces JOIN partitions USING (partition_id) GROUP BY name
    UNION ALL
    SELECT 'timers', queue, count(*) FROM queen.log_timers WHERE tenant_id = :'tenant' GROUP BY queue
    UNION ALL
    SELECT 'streamQueries', source_queue, count(*) FROM queen_streams.queries
    WHERE tenant_id = :'tenant' GROUP BY source_queue
    UNION ALL
    SELECT 'keys', NULL, count(*) FROM queen.kv WHERE tenant_id = :'tenant' AND coalesce(expires_at > now(), true)
    UNION ALL
    SELECT 'ephemeralQueues', NULL, count(*) FROM queen.ephemeral_queues WHERE tenant_id = :'tenant'
    UNION ALL
    SELECT 'otherTenants', NULL, count(DISTINCT tenant_id) FROM queen.queues WHERE tenant_id <> :'tenant'
)
SELECT jsonb_build_array(kind, queue, total) FROM counts;
