"""The model-based test of the key-value service. ``tests.kv.test_model`` runs it."""
