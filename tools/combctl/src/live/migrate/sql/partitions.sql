-- A page of a queue's partitions, with the next offset of each group.
-- A registered group without a cursor starts at its subscription time.
SELECT jsonb_build_object('id', p.id, 'name', p.name, 'start', p.log_start, 'end', p.last_offset + 1, 'cursors', (
    SELECT coalesce(jsonb_object_agg(consumer_group, jsonb_build_object(
        'next', coalesce(
            c.committed + 1,
            (SELECT min(base_offset) FROM queen.log_segments
             WHERE partition_id = p.id AND created_at >= g.subscription_timestamp),
            p.last_offset + 1),
        'leased', coalesce(c.lease_expires_at > now(), false),
        'retrying', coalesce(c.batch_retry_count > 0 AND c.committed < p.last_offset, false))), '{}')
    FROM (SELECT * FROM queen.log_consumers WHERE partition_id = p.id) c
    FULL JOIN (
        SELECT * FROM queen.consumer_groups_metadata
        WHERE queue_id = :'queue' AND partition_name = '' AND consumer_group <> '__QUEUE_MODE__'
    ) g USING (consumer_group)))
FROM queen.log_partitions p
WHERE p.queue_id = :'queue' AND (:first OR p.name > :'after')
ORDER BY p.name
LIMIT :rows;
