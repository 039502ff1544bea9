from django.db import migrations, models


class Migration(migrations.Migration):
    dependencies = [
        ("groupqueue_outbox", "0001_initial"),
    ]

    operations = [
        migrations.AddField(
            model_name="handledmessages",
            name="recorded_token",
            field=models.BigIntegerField(null=True),
        ),
        migrations.CreateModel(
            name="InboxRecord",
            fields=[
                (
                    "id",
                    models.BigAutoField(
                        auto_created=True, primary_key=True, serialize=False, verbose_name="ID"
                    ),
                ),
                ("message_id", models.CharField(max_length=32)),
                ("queue_key", models.CharField(max_length=32)),
                ("group_name", models.BinaryField()),
                ("seen_ms", models.BigIntegerField()),
            ],
            options={
                "indexes": [models.Index(fields=["seen_ms"], name="gq_inbox_seen")],
                "constraints": [
                    models.UniqueConstraint(
                        fields=("message_id", "queue_key"), name="gq_inbox_message"
                    )
                ],
            },
        ),
    ]
