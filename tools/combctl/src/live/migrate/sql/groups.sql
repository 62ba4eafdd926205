-- A queue's consumer groups. One that only pops single partitions has cursors but no registration.
SELECT jsonb_build_object('name', consumer_group, 'conflation', bool_or(conflation))
FROM (
    SELECT consumer_group, conflation
    FROM queen.consumer_groups_metadata
    WHERE queue_id = :'queue' AND partition_name = ''
    UNION
    SELECT consumer_group, false
    FROM queen.log_consumers
    WHERE partition_id IN (SELECT id FROM queen.log_partitions WHERE queue_id = :'queue')
) known
GROUP BY consumer_group
ORDER BY consumer_group;
