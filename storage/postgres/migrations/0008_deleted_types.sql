-- The types of a deleted part's events, which a retry is compared with. NULL if the part was deleted earlier.

ALTER TABLE deleted_parts ADD COLUMN event_types text[];
