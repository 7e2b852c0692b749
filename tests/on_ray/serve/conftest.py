from tests.on_ray.serve.fake_cluster import cluster  # noqa: F401  a fixture
