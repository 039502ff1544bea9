from django.db import migrations, models


class Migration(migrations.Migration):
    dependencies = [
        ("groupqueue_outbox", "0006_listing_function"),
    ]

    operations = [
        migrations.AddField(
            model_name="inboxrecord",
            name="ending",
            field=models.CharField(max_length=16, null=True),
        ),
        migrations.AddField(
            model_name="inboxrecord",
            name="error",
            field=models.BinaryField(null=True),
        ),
    ]
