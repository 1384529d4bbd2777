"""A Cinder back end whose volumes exist only in the database."""

from cinder.volume import driver


class Driver(driver.VolumeDriver):
    def _succeed(self, *args, **kwargs):
        pass

    check_for_setup_error = create_volume = delete_volume = _succeed
    create_export = ensure_export = remove_export = terminate_connection = _succeed

    def initialize_connection(self, volume, connector, **kwargs):
        return {"driver_volume_type": "fake", "data": {}}

    def get_volume_stats(self, refresh=False):
        return {
            "volume_backend_name": "fake", "vendor_name": "none", "driver_version": "1", "storage_protocol": "iSCSI",
            "total_capacity_gb": 9999, "free_capacity_gb": 9999, "reserved_percentage": 0,
        }
