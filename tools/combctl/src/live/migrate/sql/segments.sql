-- The first segments of each offset range, up to about 8 MiB in total.
SELECT jsonb_build_object('partition', id, 'base', base_offset, 'end', end_offset + 1,
                          'blob', replace(encode(blob, 'base64'), chr(10), ''))
FROM (
    SELECT r.id, s.*, sum(octet_length(s.blob)) OVER (ORDER BY r.id, s.base_offset) AS total
    FROM jsonb_to_recordset(:'ranges') AS r (id uuid, start bigint, "end" bigint)
    CROSS JOIN LATERAL (
        SELECT base_offset, end_offset, blob
        FROM queen.log_segments
        WHERE partition_id = r.id AND end_offset >= r.start AND base_offset < r."end"
            -- Lets the index scan begin at the segment that contains the start.
            AND base_offset >= (SELECT coalesce(max(base_offset), 0) FROM queen.log_segments
                                WHERE partition_id = r.id AND base_offset <= r.start)
        ORDER BY base_offset
        LIMIT :rows
    ) s
) page
WHERE total - octet_length(blob) < 8388608
ORDER BY id, base_offset;
