from django.db import migrations, models


class Migration(migrations.Migration):
    dependencies = [
        ("groupqueue_outbox", "0003_kept_messages"),
    ]

    operations = [
        migrations.CreateModel(
            name="QueueState",
            fields=[
                (
                    "id",
                    models.BigAutoField(
                        auto_created=True, primary_key=True, serialize=False, verbose_name="ID"
                    ),
                ),
                ("queue_key", models.CharField(max_length=32)),
                ("name_key", models.CharField(max_length=32)),
                ("name", models.BinaryField()),
                ("value", models.TextField()),
            ],
            options={
                "constraints": [
                    models.UniqueConstraint(fields=("name_key", "queue_key"), name="gq_state_name")
                ],
            },
        ),
    ]
