"""Nova's simulated hypervisor, with live migration and with a node identity that survives a restart."""

from nova.virt import fake

# Nova 2025.1 refuses to restart a host that has not stored its identity. Zed has neither that check nor this class.
WithStoredIdentity = getattr(fake, "FakeDriverWithoutFakeNodes", fake.FakeDriver)


class Driver(fake.FakeLiveMigrateDriver, WithStoredIdentity):
    pass
