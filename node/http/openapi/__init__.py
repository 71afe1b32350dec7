"""The API's descriptions of itself.

* `document`: the OpenAPI 3.1 document, built from the routes' operations when the node starts.
* `asyncapi`: the AsyncAPI document for subscriptions.

Tests fail for a wrong example, and for a response that does not match its schema
(`tests/node/http/test_openapi.py`, `test_schemathesis.py`).
"""
