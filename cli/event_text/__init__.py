"""event_text: parses and formats events, for the commands that read or print them.

Modules
    records          splits JSON input into objects
    event_fields     turns those objects into events
    schema_versions  the schema version in an event's metadata
    show             formats an event as text or JSON
"""
